"""A round is a state machine. Each transition is one transaction, which also queues the messages to publish.

    PLANNED → OFFERED → COLLECTING → MERGING → VALIDATING → COMMITTED → ANNOUNCED
                 ↑          ↓ ↘        ↑           ↓
                 │          ↓  EXTENDED        ROLLED_BACK
                 └─────── STARVED ←┘             ABORTED from anywhere before COMMITTED

If updates are masked, UNMASKING comes before MERGING. What a round does in each state is up to its kind (`kinds`).

Anything that must survive a crash is on disk before the transition that depends on it: first the blobs, then the rows
that refer to them. After a restart, `advance` continues from the stored state. An interrupted step runs again with the
same result, because it depends only on what is on disk.
"""

from collections.abc import Callable, Mapping
from types import MappingProxyType
from typing import Final, NamedTuple

from bitfleet.aggregator import background
from bitfleet.aggregator.background import NotYet
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import exports
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import leaf, schedulers
from bitfleet.aggregator.rounds.closing import announce, close, collect, merge, offer_rest, validate
from bitfleet.aggregator.rounds.masked import unmask
from bitfleet.aggregator.rounds.moves import ACCEPTING, MOVES, IllegalMove, newest
from bitfleet.aggregator.rounds.opening import offer, outdated, plan
from bitfleet.aggregator.rounds.rollback import (
    abort,
    aborted_for,
    end_rest,
    reset,
    resting_until,
    resume_withdrawal,
    roll_back,
)
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.scheduler.tasks import mark_missed
from bitfleet.aggregator.storage.tables import Round, RoundState, Task

__all__ = [
    "ACCEPTING",
    "MOVES",
    "IllegalMove",
    "abort",
    "aborted_for",
    "advance",
    "end_rest",
    "newest",
    "reset",
    "resting_until",
    "roll_back",
]


def advance(context: JobContext) -> bool:
    """Perform one transition or, failing that, one missing export. Return whether anything was done.

    Raises:
        ExportError: a missing export differs from its reference.
        OSError: the disk is full or failing; the round stays as it is, and the call can be repeated.
    """
    current = newest(context)
    if current is not None and (why := outdated(context, current)):
        with context.store.transaction() as session:  # otherwise offers for feature sums would be repeated
            mark_missed(session, Task.round == current.number)
        abort(context, why, Ending.SUPERSEDED)
        end_rest(context)
        return True
    if current is not None and resume_withdrawal(context, current):
        return True
    if decisions.choose_next_rungs(context):
        return True
    schedulers.stop_unwanted_training(context)
    if background.is_running(context, background.Lane.EXPORT):  # the next step waits for these files
        return False
    try:
        return _step(context, current)
    except NotYet:
        return False


def _step(context: JobContext, current: Round | None) -> bool:
    machine = _OWN if context.fleet.root is None else _OF_LEAF
    if current is not None and current.state in machine.steps:
        return machine.steps[current.state](context, current) or machine.add_files(context)
    return machine.plan(context, current) or machine.add_files(context)


class _Machine(NamedTuple):
    """The step to run in each state, what follows a finished round, and what to do while the round cannot move."""

    steps: Mapping[RoundState, Callable[[JobContext, Round], bool]]
    plan: Callable[[JobContext, Round | None], bool]
    add_files: Callable[[JobContext], bool]


_STEPS: Final[Mapping[RoundState, Callable[[JobContext, Round], bool]]] = MappingProxyType(
    {
        RoundState.PLANNED: offer,
        RoundState.OFFERED: collect,
        RoundState.COLLECTING: close,
        RoundState.EXTENDED: close,
        RoundState.STARVED: offer_rest,
        RoundState.UNMASKING: unmask,
        RoundState.MERGING: merge,
        RoundState.VALIDATING: validate,
        RoundState.COMMITTED: announce,
    }
)
_OWN: Final = _Machine(_STEPS, plan, exports.keep_missing)
_OF_LEAF: Final = _Machine(
    {state: leaf.unless_over(step) for state, step in _STEPS.items()}
    | {RoundState.MERGING: leaf.merge, RoundState.VALIDATING: leaf.validate},
    leaf.plan,
    leaf.keep_missing,
)
