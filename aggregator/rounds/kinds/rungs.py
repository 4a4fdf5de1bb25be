"""What the kinds of round that work on the ladder have in common.

    made ──> sums ──> solved ──> measured ──> released ──> trained ─┐
               ↑                     └─> dropped, if no better      │
               └────────────────────────────────────────────────────┘

Each arrow is a round, and training is several. Only rungs that devices run or wait for are worked on. Sums and
measurements take seconds, so they come before any training.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from sqlalchemy import select

from aggregator.context import JobContext
from aggregator.models import ladder, versions
from aggregator.rounds.kinds import solve
from aggregator.rounds.kinds.base import Occasion
from aggregator.settings.job import TOP
from aggregator.storage.tables import Model, Round, RoundState
from protocol.model.precision import Precision
from protocol.model.rungs import needs_training

ROUNDS: Final = 4
"""The rounds of one training."""
LONGER: Final = 2
"""Weights of fewer than four bits start far from a useful network, so they train for this many times as many rounds."""
NAMED: Final = 3


class Line(NamedTuple):
    """A rung, its released version if it has one, and its versions on trial."""

    rung: Precision
    released: Model | None
    trials: Sequence[Model]


def lines(now: Occasion) -> list[Line]:
    """List the rungs to work on, from the lowest. None before the top rung is solved, and on a leaf."""
    session, context, leaves = now.session, now.context, now.context.fleet.leaves
    released, trials = ladder.released(session), versions.on_trial(session)
    if not released[""].held_out or context.fleet.root is not None or old_leaves(context):
        return []
    wanted = ladder.in_demand(session, context.job, leaves.precisions(context.name) if leaves else ())
    names = {rung: "" if rung == TOP else str(rung) for rung in wanted}
    return [Line(rung, released.get(name), [row for row in trials if row.rung == name]) for rung, name in names.items()]


def old_leaves(context: JobContext) -> list[str]:
    """Name the leaves that would take a round on the ladder for another kind."""
    return context.fleet.leaves.without_ladder(context.name) if context.fleet.leaves else []


def rounds_of(rung: Precision) -> int:
    return ROUNDS * (LONGER if needs_training(rung) else 1)


def is_in_training(trial: Model, rung: Precision) -> bool:
    return bool(trial.trained % rounds_of(rung))


def just_failed(now: Occasion, model: Model) -> bool:
    at = now.context.fleet.clock()
    failed = select(Round.number).where(Round.base_version == model.version, Round.state == RoundState.ABORTED)
    return now.session.scalar(failed.where(Round.closed_at.between(at - solve.PACE_S, at)).limit(1)) is not None


def waiting(what: str, names: Sequence[str]) -> str:
    """Say in a sentence that `what` needs the devices or leaves that `solve.lacking` has named."""
    more = f" and {len(names) - NAMED:,} more" if len(names) > NAMED else ""
    who, devices = f"{', '.join(names[:NAMED])}{more}", [name for name in names if not name.startswith(solve.LEAF)]
    if not devices:
        return f"{what} waits for {who} and its devices."
    return (
        f"{what} waits for {who}, with a class or most pictures that no other device has."
        f" If a device is gone for good: bitfleet-aggregator forget {devices[0]}"
    )
