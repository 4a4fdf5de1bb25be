"""Stop a round of training that is under way, whether it is open or paused.

Only unfinished tasks are cancelled. Finished updates are merged as usual, and a training later goes on from its last
merged round.
"""

from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import schedulers
from bitfleet.aggregator.rounds.failing import abort
from bitfleet.aggregator.rounds.moves import MOVES
from bitfleet.aggregator.scheduler import trainers
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import PUT_OFF, cancel, terms_of
from bitfleet.aggregator.storage.job_state import stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.job_state.stored_tasks import OpenTask
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Round, RoundState, Task, TaskState

CHECK_EVERY_S: Final = 4.0
"""A check reads a column of every device. This is a little less than the coordinator's longest rest."""
BY_OPERATOR: Final = "aborted by the operator"


def check(context: JobContext) -> None:
    """Cancel training that the fleet no longer wants, or that an agent would continue beyond its budget."""
    now_s = context.fleet.monotonic()
    if now_s < context.training_checked_s + CHECK_EVERY_S:
        return
    context.training_checked_s = now_s
    with context.store.reading() as session:
        row = fine_tuning.under_way(session)
        if row is None or row.state is RoundState.PLANNED:
            return
        names = _still_training(session, row)
        if names and not schedulers.of(context).stops_training(session, context, row):
            names = _over_budget(session, context, row, names)
    if names:
        with context.store.transaction() as session:
            _cancel(session, context, row, names)


def _unfinished_tasks(session: JobSession, row: Round) -> list[OpenTask]:
    rounds = stored_rounds.with_pauses(session, row)
    offered = (task for task in stored_tasks.open_tasks(session) if task.state is TaskState.OFFERED)
    return [task for task in offered if task.round in rounds]


def _still_training(session: JobSession, row: Round) -> list[str]:
    return [task.device for task in _unfinished_tasks(session, row)]


def _over_budget(session: JobSession, context: JobContext, row: Round, names: list[str]) -> list[str]:
    """An agent that keeps its budget ends early by itself, and sends what it has."""
    older = stored_devices.not_keeping_budget(session, names)
    if not older:
        return []
    job = context.job
    terms = terms_of(row)
    costs = trainers.read_costs(session, context, older, terms.rung)
    return costs.unable_to_finish(older, terms.most_steps * job.batch)


def _cancel(session: JobSession, context: JobContext, row: Round, names: list[str]) -> None:
    tasks = [task.id for task in _unfinished_tasks(session, row) if task.device in names]
    for task in tasks:
        session.get_one(Task, task).note = f"{PUT_OFF}the aggregator has stopped this training task"
    cancel(session, context.fleet, Task.id.in_(tasks))


def abort_training(context: JobContext) -> int | None:
    """Stop training, and hold it for `extension_s`. Return its round, or None if there is none to stop."""
    with context.store.reading() as session:
        row = fine_tuning.under_way(session)
        if row is None or not (row.state in FINISHED or RoundState.ABORTED in MOVES[row.state]):
            return None
        has_updates = bool(fine_tuning.fleet_progress(session, context, row).updates)
    ending = Ending.PAUSED if has_updates else Ending.ABORTED_BY_OPERATOR
    if row.state in FINISHED:
        fine_tuning.end_paused(context, row, ending, BY_OPERATOR)
    else:
        abort(context, BY_OPERATOR, ending)
    with context.store.transaction() as session:
        _cancel(session, context, row, _still_training(session, row))
        session.get_one(Round, row.number).deadline_at = context.fleet.clock() + context.job.extension_s
    context.newest_round = None
    return row.number


def end_hold(context: JobContext) -> None:
    with context.store.transaction() as session:
        row = fine_tuning.newest_tuning(session)
        if row is not None and fine_tuning.held_s(context, row):
            row.deadline_at = context.fleet.clock()
    context.newest_round = None
