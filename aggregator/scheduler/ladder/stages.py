"""The stages of a rung's versions, and the legal moves between them.

    MADE ──> SOLVED ──> APPROVED ──> RELEASED ──> TRAINING ─┐
     ↑                     ↑                                │
     │                 RESTORED                             │
     └──────────────────────────────────────────────────────┘

A round stores its result as a new version, so most moves lead from a round's base to its successor. A version that is
neither released nor retired is a candidate, and a rung has at most one. Only this module writes the columns that say
which of the three a version is.
"""

from collections.abc import Mapping
from types import MappingProxyType
from typing import Final

from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model

MOVES: Final[Mapping[Stage | None, frozenset[Stage]]] = MappingProxyType(
    {
        None: frozenset({Stage.MADE, Stage.RESTORED}),
        Stage.MADE: frozenset({Stage.SOLVED}),
        Stage.SOLVED: frozenset({Stage.SOLVED, Stage.APPROVED, Stage.RELEASED}),
        Stage.RESTORED: frozenset({Stage.APPROVED, Stage.RELEASED}),
        Stage.APPROVED: frozenset({Stage.APPROVED, Stage.RELEASED}),
        Stage.RELEASED: frozenset({Stage.RELEASED, Stage.TRAINING, Stage.MADE}),
        Stage.TRAINING: frozenset({Stage.TRAINING, Stage.MADE}),
        Stage.RETIRED: frozenset(),
    }
)
"""None is the start of a version that the aggregator makes without devices."""


class IllegalStage(Exception):
    """A move that `MOVES` does not allow, which is a bug."""


def of(row: Model) -> Stage:
    if row.released:
        return Stage.RELEASED
    if not row.on_trial:
        return Stage.RETIRED
    if not row.backbone:
        return Stage.TRAINING
    if row.is_approved:
        return Stage.APPROVED if row.held_out else Stage.RESTORED
    return Stage.SOLVED if row.held_out else Stage.MADE


def require_move(base: Model | None, to: Stage) -> None:
    """Raise IllegalStage unless a version in this stage may follow `base`."""
    before = None if base is None else of(base)
    if to not in MOVES[before]:
        subject = "a new version" if base is None else f"version {base.version} is {before}: it"
        raise IllegalStage(f"{subject} cannot become {to}")


def add_candidate(session: JobSession, row: Model, base: Model | None) -> None:
    """Store a new version as its rung's candidate, in place of the one that the rung had."""
    row.released = False
    row.on_trial = True
    require_move(base, of(row))
    retire(session, rung=row.rung)
    session.add(row)


def approve(row: Model) -> None:
    require_move(row, Stage.APPROVED)
    row.is_approved = True


def release_as_origin(row: Model) -> None:
    """Make the first version of another network the one that all rungs come from. It has no classes."""
    row.released = True
    row.is_approved = False


def retire(session: JobSession, *, rung: str | None = None, version: int | None = None) -> None:
    """Retire the job's candidates, or only that of a rung, or only one version."""
    for row in versions.candidates(session):
        if rung in {None, row.rung} and version in {None, row.version}:
            row.on_trial = False


def follow_root(row: Model, *, is_candidate: bool, is_approved: bool) -> None:
    """Give a leaf's copy the stage that it has at the root. The leaf may have missed the moves in between."""
    row.on_trial = is_candidate
    row.released = not is_candidate
    row.is_approved = is_approved
