"""The scores in `Model.scores`.

A version inherits the scores of the one before it on the same backbone, until devices renew them. So a label needs no
measurement before it is released, and devices that are never online together can still measure one backbone.
"""

from collections.abc import Iterable, Mapping
from dataclasses import asdict, fields
from typing import Any, Final

from aggregator.storage.tables import Model
from protocol.classifier.held_out import Score

MOST_DEVICES: Final = 100
"""More devices would not make the accuracy more certain."""
_VERSION: Final = "version"
"""The key of the version that a device has measured. Earlier releases stored a score only with that version."""

Stored = dict[str, dict[str, Any]]


def total(row: Model, devices: Iterable[str] | None = None) -> Score:
    """Add up the scores of all devices, or of some."""
    entries = row.scores.values() if devices is None else (row.scores[name] for name in devices)
    return sum((Score(*(entry[each.name] for each in fields(Score))) for entry in entries), Score())


def fresh(row: Model) -> set[str]:
    """Name the devices that have measured this very version."""
    return {name for name, entry in row.scores.items() if entry.get(_VERSION, row.version) == row.version}


def inherited(base: Model) -> Stored:
    """Return the scores for a version's successor with a new classifier."""
    return {name: {_VERSION: base.version, **entry} for name, entry in base.scores.items()}


def as_own(base: Model) -> Stored:
    """Return the scores for a copy of a version, on which the fresh ones stay fresh."""
    own = fresh(base)
    found = inherited(base)
    for name in own:
        del found[name][_VERSION]
    return found


def with_new(row: Model, measured: Mapping[str, Score]) -> Stored:
    """Add new scores. Inherited ones make room for them, the oldest first."""
    found = inherited(row) | {name: {_VERSION: row.version, **asdict(score)} for name, score in measured.items()}
    newest = sorted(found, key=lambda name: -found[name][_VERSION])
    return {name: found[name] for at, name in enumerate(newest) if at < MOST_DEVICES or name in measured}
