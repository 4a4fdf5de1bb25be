"""A version's accuracy is stored when it is measured, so it does not change when devices move or leave.

Screens ask `aggregator.models.evaluation`, which also covers the versions that have no scores.
"""

from typing import Final

import numpy as np

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import scores, test_pictures, versions
from bitfleet.aggregator.models.scores import Scores
from bitfleet.aggregator.planner.versions.accuracy import (
    ModelAccuracy,
    Result,
    Results,
    estimate,
    on_test_pictures,
    paired_with,
)
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.job_state import stored_devices, stored_models, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.protocol.classifier.accuracy import are_most
from bitfleet.protocol.classifier.few_pictures import are_too_few
from bitfleet.protocol.wire.tasks import REMEMBERS_FOLDS

_VALIDATED: Final = "validated"
_TESTED: Final = "tested"
_TEST_SET: Final = "test_set"
_TEST_LABELS: Final = "test_labels"


def validated(row: Model) -> ModelAccuracy | None:
    """Return the accuracy on the devices' pictures. Without a record, estimate it from scores or a rating."""
    if _VALIDATED in row.accuracies:
        return _read(row, _VALIDATED)
    results = _own_results(row)
    if not results and row.rated_accuracy is not None:
        results = {"": Result(row.rated_accuracy * row.rated_pictures, row.rated_pictures)}
    return estimate(row.version, len(row.coverage), results)


def tested(row: Model) -> ModelAccuracy | None:
    return _read(row, _TESTED)


def has_small_classes(row: Model) -> bool:
    """Whether a version's pictures are too few to cross-validate. Its accuracy on them is then not shown."""
    return bool(row.coverage) and are_too_few(row.coverage.values())


def last_measured(session: JobSession, row: Model) -> Model:
    """Return a released version or, until that is measured, the last one on its backbone that was."""
    if row.scores or tested(row):
        return row
    last = max((entry["version"] for entry in scores.stored_for(session, row.backbone).values()), default=row.version)
    return session.get(Model, last) or row


def _read(row: Model, key: str) -> ModelAccuracy | None:
    stored = row.accuracies.get(key)
    return ModelAccuracy(version=row.version, **stored) if stored else None


def _write(row: Model, key: str, accuracy: ModelAccuracy | None) -> None:
    stored = (
        accuracy.model_dump(mode="json", exclude={"version", *ModelAccuracy.model_computed_fields})
        if accuracy
        else None
    )
    row.accuracies = row.accuracies | {key: stored}


# --- on the devices' pictures ---


def store_validated(row: Model, accuracy: ModelAccuracy | None) -> None:
    _write(row, _VALIDATED, accuracy)


def record_scores(session: JobSession, backbone: str, new: Scores) -> None:
    """Store scores, and renew the accuracy of the versions whose results they change."""
    rows = filter(None, (session.get(Model, version) for version in sorted({score.version for score in new.values()})))
    before = {row: _own_results(row) for row in rows}
    scores.record(session, backbone, new)
    for row, results in before.items():
        if results != _own_results(row):
            _renew(session, row)


def forget_device(session: JobSession, device: str) -> None:
    references = entries.REFERENCE_SCORES.get(session) or {}
    removed = [stored.pop(device, None) for stored in references.values()]
    if any(removed):
        entries.REFERENCE_SCORES.put(session, references)


def _renew(session: JobSession, row: Model) -> None:
    """The rung's own reference is the most alike. Those of the others add the pictures that it lacks."""
    own = _own_results(row)
    stored = entries.REFERENCE_SCORES.get(session) or {}
    absent = frozenset(device for reference in stored.values() for device in reference) - own.keys()
    present = set(own)
    if absent and len(own) < scores.MOST_DEVICES:
        present |= stored_devices.trusted_among(session, frozenset(absent))
    references = {rung: _results(scores.only(scores.decode(stored[rung], 0), present)) for rung in stored}
    reference = references.pop(row.rung, {})
    accuracy = estimate(row.version, len(row.coverage), own, [reference, *references.values()])
    store_validated(row, accuracy and _with_circumstances(session, row, accuracy))
    if not row.trained and (own.keys() >= reference.keys() or not paired_with(own, reference)):
        entries.REFERENCE_SCORES.put(session, stored | {row.rung: {device: row.scores[device] for device in own}})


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
    earlier = _read(before, _VALIDATED) if before and not has_small_classes(before) else None
    return accuracy.with_change_of_basis(earlier, row.made_at) if earlier else accuracy


def _own_results(row: Model) -> Results:
    return _results(scores.of_version(row), is_trained=bool(row.trained))


def _results(measured: Scores, *, is_trained: bool = False) -> Results:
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
    _write(row, _TESTED, accuracy)
    row.accuracies = row.accuracies | {_TEST_SET: _test_set(context), _TEST_LABELS: pictures.key if pictures else ""}


def _restart_comparisons_if_changed(context: JobContext, version: int) -> None:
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
