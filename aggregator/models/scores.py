"""Scores, each with the version and the pictures that it was measured on.

A version has only its own scores. Rungs are ranked by each device's last score on their backbone instead. So a label
needs no measurement before it is released, and devices that are never online together can still measure one rung.
"""

from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import test_pictures, versions
from bitfleet.aggregator.planner.accuracy import (
    GROUPED_SHARE,
    ModelAccuracy,
    Result,
    Results,
    estimate,
    on_test_pictures,
    paired_with,
)
from bitfleet.aggregator.planner.records import read_common_test
from bitfleet.aggregator.planner.site_tests import (
    AGGREGATOR,
    SiteResult,
    SiteResults,
    accuracy_in,
    are_enough,
    pictures_in,
)
from bitfleet.aggregator.storage import entries, stored_devices, stored_models, stored_tasks
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import BackboneScores, Model
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.protocol.classifier.accuracy import APPLIES_TO, are_most, are_too_few
from bitfleet.protocol.classifier.held_out import Grouping, Score
from bitfleet.protocol.wire.tasks import REMEMBERS_FOLDS
from bitfleet.protocol.wire.testing import CommonTest

MOST_DEVICES: Final = 100
"""More devices would not make the accuracy more certain."""

_EARLIER: Final = "earlier"
"""The key of the score that `comparable` takes in place of an entry."""

Stored = dict[str, dict[str, Any]]


@dataclass(frozen=True, slots=True)
class DeviceScore:
    """One device's measurement of one version. All but the first two fields may be unknown, as from leaves.

    Attributes:
        source: identifies the device's pictures at that time.
        validation_accuracy: on the `held_back` pictures alone.
        is_unasked: whether it came with the device's evaluation of its installed model, rather than in a round.
        twin_share, test_source, test: as in `ScoreReport`.
    """

    score: Score
    version: int
    source: str = ""
    validation_accuracy: float | None = None
    is_unasked: bool = False
    grouping: Grouping | None = None
    twin_share: float = 0.0
    test_source: str = ""
    test: CommonTest | None = None

    def may_be_of(self, source: str, test_source: str) -> bool:
        """Whether it was measured on these labelled and test pictures, as far as that is known."""
        return self.test_source == test_source and (self.source == source or not (self.source and source))


Scores = Mapping[str, DeviceScore]
"""By device."""


def decode(stored: Stored, version: int) -> dict[str, DeviceScore]:
    return {
        device: DeviceScore(
            Score(entry["pictures"], entry["right"], entry["held_back"], entry["merit"]),
            entry.get("version", version),
            entry.get("source", ""),
            entry.get("validation_accuracy"),
            entry.get("is_unasked", False),
            _grouping_in(entry),
            entry.get("twin_share", 0.0),
            entry.get("test_source", ""),
            read_common_test(entry["test"]) if "test" in entry else None,
        )
        for device, entry in stored.items()
    }


def _grouping_in(entry: Mapping[str, Any]) -> Grouping | None:
    if "grouping" not in entry:
        return None
    held_back, groups, class_bits = entry["grouping"]
    return Grouping(held_back, groups, int(class_bits, 16))


def _encode(measured: DeviceScore) -> dict[str, Any]:
    """Leaves read this form too."""
    entry = asdict(measured)
    entry |= entry.pop("score")
    if grouping := measured.grouping:
        entry["grouping"] = [grouping.held_back, grouping.groups, hex(grouping.class_bits)]
    if measured.test:
        entry["test"]["labels"] = list(measured.test.labels)  # as the database returns them
    optional = {"twin_share", "test_source"}
    return {key: value for key, value in entry.items() if value or not (value is None or key in optional)}


def of_version(row: Model) -> Scores:
    """Return a version's own scores. Its row may have those of its predecessors too, as on a leaf."""
    stored = decode(row.scores, row.version)
    return {device: measured for device, measured in stored.items() if measured.version == row.version}


@once_per_reading
def of_backbone(session: JobSession, backbone: str) -> Scores:
    """Return each device's last score. A rung that nobody needs any more has none."""
    return decode(stored_for(session, backbone), 0)


def comparable(session: JobSession, backbone: str) -> Scores:
    """Like `of_backbone`, but a device's new score counts only once it has renewed those of the other rungs.

    New labels may lower all rungs alike, and the first to be measured would seem to fall behind.
    """
    return decode({device: entry.get(_EARLIER, entry) for device, entry in stored_for(session, backbone).items()}, 0)


def stored_for(session: JobSession, backbone: str) -> Stored:
    row = session.get(BackboneScores, backbone)
    return row.scores if row else {}


def only(scores: Scores, devices: Collection[str]) -> Scores:
    return {device: measured for device, measured in scores.items() if device in devices}


def total(scores: Scores) -> Score:
    parts = [measured.score for measured in scores.values()]
    return Score(*(sum(getattr(part, column.name) for part in parts) for column in fields(Score)))


def are_on_similar(scores: Scores) -> bool:
    """Whether hardly any validation pictures are of other days or objects. False if the devices do not say."""
    if not scores or any(each.grouping is None for each in scores.values()):
        return False
    return count_grouped(scores) < GROUPED_SHARE * total(scores).held_back


def count_grouped(scores: Scores) -> int:
    """Count the validation pictures that are of other days or objects than the training pictures."""
    grouped = (each for each in scores.values() if each.grouping and each.grouping.held_back in APPLIES_TO)
    return sum(each.score.held_back for each in grouped)


def _has_validation(scores: Scores) -> bool:
    """Whether the devices have validation pictures, and all have reported the accuracy on them."""
    is_reported = all(measured.validation_accuracy is not None for measured in scores.values())
    return is_reported and bool(total(scores).held_back)


def on_validation(scores: Scores) -> tuple[float, int]:
    """Return the accuracy on the validation pictures, and their number. Failing that, use all pictures."""
    score = total(scores)
    if not _has_validation(scores):
        return score.right / score.pictures, score.pictures
    right = sum(round((part.validation_accuracy or 0) * part.score.held_back) for part in scores.values())
    return right / score.held_back, score.held_back


# --- changes ---


def store_for(session: JobSession, backbone: str, stored: Stored) -> None:
    row = session.get(BackboneScores, backbone)
    if row is not None:
        row.scores = stored
    elif stored:
        session.add(BackboneScores(backbone=backbone, scores=stored))


def _store_scores(session: JobSession, backbone: str, new: Scores) -> None:
    """Store scores with their versions and with the backbone, where the oldest make room for them."""
    last = dict(stored_for(session, backbone))
    others = _other_rungs(session, backbone)
    for device, measured in new.items():
        entry = _encode(measured)
        before = last.get(device, entry)
        if before["version"] == measured.version and before.get("is_unasked"):
            entry["is_unasked"] = True  # a round has asked for it too
        if before["version"] <= measured.version:
            is_ahead = any(_lags(stored.get(device), rung, measured) for rung, stored in others.items())
            last[device] = entry | {_EARLIER: before.get(_EARLIER, before)} if is_ahead else entry
            if not is_ahead:
                _drop_earlier(others.values(), device)
        if row := session.get(Model, measured.version):
            row.scores = row.scores | {device: entry}
    for rung, stored in others.items():
        store_for(session, rung.backbone, stored)
    oldest = sorted(last, key=lambda device: -last[device]["version"])[MOST_DEVICES:]
    dropped = set(oldest) - new.keys()
    store_for(session, backbone, {device: entry for device, entry in last.items() if device not in dropped})


def _other_rungs(session: JobSession, backbone: str) -> dict[Model, Stored]:
    """Return a copy of the scores that a backbone is ranked against. A candidate is not ranked."""
    rows = {row.backbone: row for row in versions.released(session).values()}
    if rows.pop(backbone, None) is None:
        return {}
    return {row: dict(stored_for(session, key)) for key, row in rows.items()}


def _lags(entry: Mapping[str, Any] | None, row: Model, newer: DeviceScore) -> bool:
    if entry is None:
        return False
    return entry["version"] != row.version or not newer.may_be_of(entry.get("source", ""), entry.get("test_source", ""))


def _drop_earlier(rungs: Iterable[Stored], device: str) -> None:
    for stored in (stored for stored in rungs if device in stored):
        stored[device] = {key: value for key, value in stored[device].items() if key != _EARLIER}


def renumber(session: JobSession, old: Model, version: int) -> None:
    """Record the scores of a classifier for the version under which it has been released again."""
    new = session.get_one(Model, version)
    new.accuracies = old.accuracies | new.accuracies
    own = only(of_version(old), of_backbone(session, old.backbone))
    _store_scores(
        session, old.backbone, {device: replace(measured, version=version) for device, measured in own.items()}
    )


def remove_devices(session: JobSession, row: Model, devices: Collection[str]) -> None:
    """Remove devices' scores from a version and from its backbone."""
    last = stored_for(session, row.backbone)
    store_for(session, row.backbone, {device: entry for device, entry in last.items() if device not in devices})
    row.scores = {device: entry for device, entry in row.scores.items() if device not in devices}


# --- a version's accuracy, stored when it is measured, so that it does not change when devices move or leave ---
# Screens ask `aggregator.models.evaluation`, which also covers the versions that have no scores.

_VALIDATED: Final = "validated"
_TESTED: Final = "tested"
_ON_DEVICES: Final = "tested_on_devices"
_TEST_SET: Final = "test_set"
_TEST_LABELS: Final = "test_labels"


def validated_accuracy(row: Model) -> ModelAccuracy | None:
    """Return the accuracy on the devices' pictures. Without a record, estimate it from scores or a rating."""
    if _VALIDATED in row.accuracies:
        return _read_accuracy(row, _VALIDATED)
    results = _own_results(row)
    if not results and row.rated_accuracy is not None:
        results = {"": Result(row.rated_accuracy * row.rated_pictures, row.rated_pictures)}
    return estimate(row.version, len(row.coverage), results)


def tested_accuracy(row: Model) -> ModelAccuracy | None:
    """Return the accuracy on the test pictures of all sites, if they are enough."""
    if not row.accuracies.get(_ON_DEVICES):
        return _read_accuracy(row, _TESTED)
    results = site_results(row, of_version(row))
    if not are_enough(results, len(row.coverage)):
        return None
    accuracy = on_test_pictures(row.version, accuracy_in(results), pictures_in(results), len(results))
    fleet_devices = (row.accuracies.get(_VALIDATED) or {}).get("fleet_devices", 0)
    return accuracy if AGGREGATOR in results else accuracy.model_copy(update={"fleet_devices": fleet_devices})


def site_results(row: Model, measured: Scores) -> SiteResults:
    """Return the results on test pictures: the devices' in their scores, and the aggregator's for this version."""
    owners = {each.test_source: device for device, each in sorted(measured.items()) if each.test}  # a shared folder
    results = {
        device: SiteResult(source, test.pictures, test.right, frozenset(test.labels))
        for source, device in owners.items()
        if (test := measured[device].test)
    }
    if own := _read_accuracy(row, _TESTED):
        source = row.accuracies.get(_TEST_LABELS, "")
        results[AGGREGATOR] = SiteResult(source, own.pictures, round(own.value * own.pictures))
    return results


def has_small_classes(row: Model) -> bool:
    """Whether a version's pictures are too few to cross-validate. Its accuracy on them is then not shown."""
    return bool(row.coverage) and are_too_few(row.coverage.values())


def last_measured(session: JobSession, row: Model) -> Model:
    """Return a released version or, until that is measured, the last one on its backbone that was."""
    if row.scores or tested_accuracy(row):
        return row
    last = max((entry["version"] for entry in stored_for(session, row.backbone).values()), default=row.version)
    return session.get(Model, last) or row


def _read_accuracy(row: Model, key: str) -> ModelAccuracy | None:
    stored = row.accuracies.get(key)
    return ModelAccuracy(version=row.version, **stored) if stored else None


def _write_accuracy(row: Model, key: str, accuracy: ModelAccuracy | None) -> None:
    stored = (
        accuracy.model_dump(mode="json", exclude={"version", *ModelAccuracy.model_computed_fields})
        if accuracy
        else None
    )
    row.accuracies = row.accuracies | {key: stored}


# --- on the devices' pictures ---


def store_validated(row: Model, accuracy: ModelAccuracy | None) -> None:
    _write_accuracy(row, _VALIDATED, accuracy)


def record_scores(session: JobSession, backbone: str, new: Scores) -> None:
    """Store scores, and renew the accuracy of the versions whose results they change."""
    rows = filter(None, (session.get(Model, version) for version in sorted({score.version for score in new.values()})))
    before = {row: _own_results(row) for row in rows}
    _store_scores(session, backbone, new)
    for row, results in before.items():
        if any(each.test for each in new.values()):
            row.accuracies = row.accuracies | {_ON_DEVICES: True}  # spares the other fleets a look at every score
        if results != _own_results(row):
            _renew_accuracy(session, row)


def forget_references(session: JobSession, device: str) -> None:
    references = entries.REFERENCE_SCORES.get(session) or {}
    removed = [stored.pop(device, None) for stored in references.values()]
    if any(removed):
        entries.REFERENCE_SCORES.put(session, references)


def _renew_accuracy(session: JobSession, row: Model) -> None:
    """The rung's own reference is the most alike. Those of the others add the pictures that it lacks."""
    own = _own_results(row)
    stored = entries.REFERENCE_SCORES.get(session) or {}
    absent = frozenset(device for reference in stored.values() for device in reference) - own.keys()
    present = set(own)
    if absent and len(own) < MOST_DEVICES:
        present |= stored_devices.trusted_among(session, frozenset(absent))
    references = {rung: results_of(only(decode(stored[rung], 0), present)) for rung in stored}
    reference = references.pop(row.rung, {})
    accuracy = estimate(row.version, len(row.coverage), own, [reference, *references.values()])
    if accuracy and row.trained and (pretrained := _before_fine_tuning(row, own, [reference, *references.values()])):
        accuracy = accuracy.without_unproven_gain(pretrained.value)
    store_validated(row, accuracy and _with_circumstances(session, row, accuracy))
    if not row.trained and (own.keys() >= reference.keys() or not paired_with(own, reference)):
        entries.REFERENCE_SCORES.put(session, stored | {row.rung: {device: row.scores[device] for device in own}})


def _before_fine_tuning(row: Model, own: Results, references: Sequence[Results]) -> ModelAccuracy | None:
    """Return the figure of the first reference that the same devices have measured."""
    alike = next((each for each in references if paired_with(own, each)), None)
    return estimate(row.version, len(row.coverage), alike) if alike else None


def count_unrecorded(session: JobSession, row: Model) -> int:
    """Count the devices that have fine-tuned and scored a version, and have no record of the pictures they used."""
    if not row.trained:
        return 0
    return len(row.scores.keys() & stored_tasks.merged_without(session, tuple(row.trained_in), REMEMBERS_FOLDS))


def _with_circumstances(session: JobSession, row: Model, accuracy: ModelAccuracy) -> ModelAccuracy:
    """Add what its reader needs to know, and what could not be told later."""
    stored = row.accuracies.get(_VALIDATED) or {}
    counted = stored.get("fleet_devices", 0)  # each score would otherwise scan the fleet
    circumstances = {
        "fleet_pictures": row.pictures,
        "fleet_devices": max(counted, len(row.scores)) if counted else stored_devices.count_with_pictures(session) or 0,
        "unrecorded_devices": count_unrecorded(session, row),
    }
    accuracy = accuracy.model_copy(update=circumstances)
    before = stored_models.validated_before(session, row.rung, row.version)
    earlier = _read_accuracy(before, _VALIDATED) if before and not has_small_classes(before) else None
    return accuracy.with_change_of_basis(earlier, row.made_at) if earlier else accuracy


def _own_results(row: Model) -> Results:
    return results_of(of_version(row), is_trained=bool(row.trained))


def results_of(measured: Scores, *, is_trained: bool = False) -> Results:
    results = {}
    for device, own in measured.items():
        score = own.score
        validation = None
        if own.validation_accuracy is not None:
            validation = Result(round(own.validation_accuracy * score.held_back), score.held_back)
        is_partial = is_trained and score.pictures == score.held_back
        results[device] = Result(score.right, score.pictures, own.grouping, is_partial, validation)
    return results


# --- on test pictures ---


def needs_test(context: JobContext, row: Model) -> bool:
    """Whether the job's test pictures were added, changed or removed since a version was exported."""
    return bool(row.held_out) and row.accuracies.get(_TEST_SET, "") != _test_set(context)


def record_test(session: JobSession, context: JobContext, row: Model, file: ModelFile | None) -> None:
    """Store a file's result on the job's test pictures, unless they lack half of the classes or more."""
    accuracy = None
    pictures = test_pictures.labelled_pictures(session, context)
    has_most_classes = pictures is not None and are_most(len(np.unique(pictures.labels_K)), len(row.coverage))
    if has_most_classes and file is not None and file.accuracy is not None:
        accuracy = on_test_pictures(row.version, file.accuracy, file.pictures)
    _write_accuracy(row, _TESTED, accuracy)
    row.accuracies = row.accuracies | {_TEST_SET: _test_set(context), _TEST_LABELS: pictures.key if pictures else ""}


def restart_comparisons_if_changed(context: JobContext, version: int) -> None:
    """Make a new version the oldest that counts, if it is tested on other pictures or labels than the last release."""
    if context.hold_out is None or not context.job.strategy.classes_grow:
        return
    with context.store.reading() as session:
        pictures = test_pictures.labelled_pictures(session, context)
        last = max(versions.released(session).values(), key=lambda row: row.version)
        is_comparable = pictures is None or pictures.key == last.accuracies.get(_TEST_LABELS)
        if is_comparable or entries.BASELINE_VERSION.get(session) == version:
            return
    with context.store.transaction() as session:
        entries.BASELINE_VERSION.put(session, version)


def _test_set(context: JobContext) -> str:
    return context.hold_out.fingerprint if context.hold_out else ""
