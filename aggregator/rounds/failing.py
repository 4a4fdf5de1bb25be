"""End a round without a model, and pause before the next one."""

import logging
from typing import Any

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import kinds
from bitfleet.aggregator.rounds.moves import FAILED, changed, move, newest
from bitfleet.aggregator.rounds.summary import summary
from bitfleet.aggregator.scheduler.tasks import has_ended, mark_missed
from bitfleet.aggregator.storage.tables import Round, RoundState, Task

log = logging.getLogger("bitfleet.aggregator")


def abort(context: JobContext, note: str, ending: Ending = Ending.FAILED) -> None:
    """Abort the current round; the model stays as it is.

    Raises:
        IllegalMove: the round is already committed or aborted, or there is none.
    """
    fail(context, RoundState.ABORTED, note, ending)


def fail(context: JobContext, to: RoundState, note: str, ending: Ending, harm: dict[str, Any] | None = None) -> None:
    """End the current round without a model. `harm` is the fall in accuracy that the gate prevented."""
    with move(context, to) as (session, current):
        kind = kinds.of_round(current)
        now = context.fleet.clock()
        current.note = note[:400]
        current.closed_at = now
        current.harm = harm or current.harm
        current.ending = ending
        current.deadline_at = now + kind.pause_s(context.job, was_harmful=bool(harm))
        if not (kind.keeps_sums or kind.outlasts):
            mark_missed(session, Task.round == current.number)
    log.info("round %d has ended: %s", current.number, summary(current, context.job.rung_name))


def resting_until(context: JobContext, last: Round | None) -> float:
    """Return the wall-clock time at which the pause after a failed round ends, or 0 if there is none."""
    if last is None or last.state not in FAILED or has_ended(context.job, last):
        return 0.0
    return last.deadline_at if last.deadline_at > context.fleet.clock() else 0.0


def end_rest(context: JobContext) -> None:
    """End the pause after a failed round."""
    last = newest(context)
    if last is not None and resting_until(context, last):
        with changed(context, last) as (_, rested):
            rested.deadline_at = context.fleet.clock()
