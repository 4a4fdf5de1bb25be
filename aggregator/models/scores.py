"""Scores, each with the version and the pictures that it was measured on.

A version has only its own scores. Rungs are ranked by each device's last score on their backbone instead. So a label
needs no measurement before it is released, and devices that are never online together can still measure one rung.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import asdict, dataclass, fields, replace
from typing import Any, Final

from bitfleet.aggregator.models import versions
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import BackboneScores, Model
from bitfleet.protocol.classifier.grouping import Grouping
from bitfleet.protocol.classifier.held_out import Score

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
    """

    score: Score
    version: int
    source: str = ""
    validation_accuracy: float | None = None
    is_unasked: bool = False
    grouping: Grouping | None = None

    def may_be_of(self, source: str) -> bool:
        """Whether it was measured on these pictures, as far as that is known."""
        return self.source == source or not (self.source and source)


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
    return {key: value for key, value in entry.items() if value is not None}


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


def has_validation(scores: Scores) -> bool:
    """Whether the devices have validation pictures, and all have reported the accuracy on them."""
    is_reported = all(measured.validation_accuracy is not None for measured in scores.values())
    return is_reported and bool(total(scores).held_back)


def on_validation(scores: Scores) -> tuple[float, int]:
    """Return the accuracy on the validation pictures, and their number. Failing that, use all pictures."""
    score = total(scores)
    if not has_validation(scores):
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


def record(session: JobSession, backbone: str, new: Scores) -> None:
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
    return entry is not None and not (entry["version"] == row.version and newer.may_be_of(entry.get("source", "")))


def _drop_earlier(rungs: Iterable[Stored], device: str) -> None:
    for stored in (stored for stored in rungs if device in stored):
        stored[device] = {key: value for key, value in stored[device].items() if key != _EARLIER}


def renumber(session: JobSession, old: Model, version: int) -> None:
    """Record the scores of a classifier for the version under which it has been released again."""
    new = session.get_one(Model, version)
    new.accuracies = old.accuracies | new.accuracies
    own = only(of_version(old), of_backbone(session, old.backbone))
    record(session, old.backbone, {device: replace(measured, version=version) for device, measured in own.items()})


def remove_devices(session: JobSession, row: Model, devices: Collection[str]) -> None:
    """Remove devices' scores from a version and from its backbone."""
    last = stored_for(session, row.backbone)
    store_for(session, row.backbone, {device: entry for device, entry in last.items() if device not in devices})
    row.scores = {device: entry for device, entry in row.scores.items() if device not in devices}
