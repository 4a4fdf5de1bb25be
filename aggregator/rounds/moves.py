"""The state table of rounds, and the transaction that moves a round from one state to the next."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from types import MappingProxyType
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import exports, ratings
from bitfleet.aggregator.scheduler.tasks import announce_state, committed, newest_round
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round, RoundState
from bitfleet.aggregator.transport.leaves.messages import ModelFile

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
def releasing(
    context: JobContext, made: Model, files: Collection[ModelFile], *, is_own: bool = True
) -> Iterator[JobSession]:
    """VALIDATING → COMMITTED with a version for devices. The block offers it to them.

    A version is not the aggregator's own if it comes from a root.
    """
    with move(context, RoundState.COMMITTED) as (session, moved):
        moved.closed_at = made.made_at = context.fleet.clock()
        if made.is_top:
            ratings.save_reports(session, context, is_whole_fleet=is_own)
        session.add(made)
        session.flush()
        exports.register(session, context, made.version, files)
        yield session
