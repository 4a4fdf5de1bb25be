"""The states of a round: the legal moves, the transaction that makes one, and the words for where a round stands."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import exports, ratings
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler.tasks import announce_state, committed, newest_round, terms_of
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Model, Round, RoundCode, RoundState
from bitfleet.aggregator.transport.leaves.messages import ModelFile
from bitfleet.common.number_formats import plural
from bitfleet.protocol.model.rungs import RungNamer

MOVES: Final[Mapping[RoundState, frozenset[RoundState]]] = MappingProxyType(
    {
        RoundState.PLANNED: frozenset({RoundState.OFFERED, RoundState.ABORTED}),
        RoundState.OFFERED: frozenset({RoundState.COLLECTING, RoundState.ABORTED}),
        RoundState.COLLECTING: frozenset(
            {RoundState.EXTENDED, RoundState.UNMASKING, RoundState.MERGING, RoundState.STARVED, RoundState.ABORTED}
        ),
        RoundState.EXTENDED: frozenset(
            {RoundState.UNMASKING, RoundState.MERGING, RoundState.STARVED, RoundState.ABORTED}
        ),
        RoundState.STARVED: frozenset(
            {RoundState.OFFERED, RoundState.UNMASKING, RoundState.MERGING, RoundState.ABORTED}
        ),
        RoundState.UNMASKING: frozenset({RoundState.UNMASKING, RoundState.MERGING, RoundState.ABORTED}),
        RoundState.MERGING: frozenset({RoundState.VALIDATING, RoundState.ABORTED}),
        RoundState.VALIDATING: frozenset({RoundState.COMMITTED, RoundState.ROLLED_BACK, RoundState.ABORTED}),
        RoundState.COMMITTED: frozenset({RoundState.ANNOUNCED}),
        RoundState.ANNOUNCED: frozenset(),
        RoundState.ABORTED: frozenset(),
        RoundState.ROLLED_BACK: frozenset(),
    }
)

ACCEPTING: Final = frozenset({RoundState.OFFERED, RoundState.COLLECTING, RoundState.EXTENDED, RoundState.STARVED})
"""States in which a round accepts updates."""
MADE: Final = frozenset({RoundState.COMMITTED, RoundState.ANNOUNCED})
"""States in which the round's model is the newest."""
FAILED: Final = frozenset({RoundState.ABORTED, RoundState.ROLLED_BACK})
"""States after which the job pauses, since the next round may fail as well."""


class IllegalMove(Exception):
    """A move that `MOVES` does not allow: a bug, or an abort that came too late."""


def newest(context: JobContext) -> Round | None:
    """Return the job's newest round. All transitions pass through this module, so one query is enough."""
    if context.newest_round is None:
        with context.store.reading() as session:
            context.newest_round = newest_round(session)
    return context.newest_round


@contextmanager
def changed(context: JobContext, before: Round) -> Iterator[tuple[JobSession, Round]]:
    """Modify the current round in one transaction, without changing its state."""
    with context.store.transaction() as session:
        current = session.merge(before, load=False)
        yield session, current
    context.newest_round = current


@contextmanager
def move(context: JobContext, to: RoundState) -> Iterator[tuple[JobSession, Round]]:
    """Change the current round's state. The block's changes and the announcement share one transaction.

    Raises:
        IllegalMove: the round cannot go there, or there is none.
    """
    before = newest(context)
    if before is None or to not in MOVES[before.state]:
        raise IllegalMove(f"round {before.number} is {before.state}: it cannot become {to}" if before else "no round")
    with context.store.transaction() as session:
        current = session.merge(before, load=False)  # a copy, so that a failure leaves the cached round intact
        current.state = to
        if context.job.strategy.takes_late_answers:
            context.uploads.drop_silent(context.fleet.monotonic())
        elif to not in ACCEPTING and not context.job.max_staleness:
            context.uploads.clear()
        yield session, current
        announce_state(session, context, current, current.number if to in MADE else current.base_version)
    committed(context, current)


@contextmanager
def releasing(context: JobContext, made: Model, files: Collection[ModelFile]) -> Iterator[JobSession]:
    """VALIDATING → COMMITTED with a version for devices. The block offers it to them."""
    with move(context, RoundState.COMMITTED) as (session, moved):
        moved.closed_at = made.made_at = context.fleet.clock()
        if made.is_top:
            ratings.save_reports(session, context)
        session.add(made)
        session.flush()
        exports.register(session, context, made.version, files)
        yield session


# --- what a round is doing, or what it did; its stored note may date from when it began ---

_PAUSED: Final[dict[str, str]] = {
    RoundCode.SOLVE: "left the remaining feature sums for {rung} to a later round",
    RoundCode.SCORE: "left the remaining scores for {rung} to a later round",
}


def summary(row: Round, named: RungNamer = str) -> str:
    rung = named(terms_of(row).rung or TOP_RUNG)
    if row.ending == Ending.PAUSED:
        if row.kind in _PAUSED:
            return _PAUSED[row.kind].format(rung=rung)
        if row.kind == RoundCode.TUNE and row.deadline_at <= (row.closed_at or 0.0):  # an operator's abort holds it
            return f"began {_describe_step(row, rung, named)}, and left the updates to a later round"
    return row.note if row.ending else _describe_work(row, rung, named)


def _describe_work(row: Round, rung: str, named: RungNamer) -> str:
    is_over = row.state in FINISHED
    match row.kind:
        case RoundCode.TUNE:
            return f"{'fine-tuned' if is_over else 'fine-tuning'} {_describe_step(row, rung, named)}"
        case RoundCode.SCORE:
            return f"{'measured' if is_over else 'measuring'} the accuracy of {rung}"
        case RoundCode.SOLVE:
            pictures = terms_of(row).solved.get("pictures")
            source = f" from {plural(pictures, 'picture')}" if pictures else ""
            if terms_of(row).is_turning:
                source += ", trying flips"
            work = f"{'fitted' if is_over else 'fitting'} the classifier of {rung}{source}"
            return f"{work}; {row.note}" if row.note else work
        case RoundCode.CALIBRATE:
            return ""
    return row.note


def _describe_step(row: Round, rung: str, named: RungNamer) -> str:
    terms = terms_of(row)
    names = " and ".join(map(named, terms.rungs)) or rung
    if not terms.rounds:
        return names
    run = "second run, " if terms.is_second_run else ""
    return f"{names}, {run}step {terms.rounds_done + 1} of {terms.rounds}"
