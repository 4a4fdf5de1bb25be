"""What chooses a job's next work, and stops fine-tuning that is no longer wanted.

A job's strategy names its scheduler. A leaf aggregator follows its root instead.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import ClassVar, Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import kinds, new_features
from bitfleet.aggregator.rounds.moves import MOVES
from bitfleet.aggregator.rounds.rollback import abort, restore_kept_backbone
from bitfleet.aggregator.scheduler import decisions, trainers
from bitfleet.aggregator.scheduler.ladder import candidates, fine_tuning
from bitfleet.aggregator.scheduler.tasks import PUT_OFF, cancel, terms_of
from bitfleet.aggregator.scheduler.view import Due, FleetView
from bitfleet.aggregator.storage import stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OpenTask
from bitfleet.aggregator.storage.tables import FINISHED, Round, RoundCode, RoundState, Task, TaskState
from bitfleet.aggregator.transport.leaves.client import RootClient


class Scheduler(ABC):
    """Chooses a job's next work.

    Attributes:
        plans_rungs: whether it works on each rung until that is up to date.
        extends_rounds: whether a round may go on past its deadline while a device makes progress.
    """

    plans_rungs: ClassVar[bool] = False
    extends_rounds: ClassVar[bool] = True

    def prepare(self, context: JobContext) -> bool:
        """Bring the stored state up to date before a round is planned. Return True if that was a step of its own."""
        classes.settle(context)
        return False

    def needs_devices(self, session: JobSession) -> bool:  # noqa: ARG002
        """Whether nothing can be done until `min_devices` are online."""
        return True

    @abstractmethod
    def due(self, view: FleetView) -> Due | None:
        """Return the most urgent work, if there is any."""

    def must_yield(self, view: FleetView, current: Round) -> bool:  # noqa: ARG002
        """Whether an open round stops waiting for its devices, because other work is due."""
        return False

    def stops_training(self, session: JobSession, context: JobContext, row: Round) -> bool:
        """Whether the devices of an open or paused round of fine-tuning stop."""
        return fine_tuning.must_stop(session, context, row)

    def outdated(self, context: JobContext, current: Round) -> str:  # noqa: ARG002
        """Say why an unfinished round is of no use any more. Empty if it still is."""
        return ""


def _first_due(view: FleetView) -> Due | None:
    return next((each for kind in kinds.of_job(view.context.job) for each in kind.due(view)), None)


class InOrder(Scheduler):
    """Opens the first of the job's kinds of round that is due."""

    def due(self, view: FleetView) -> Due | None:
        return _first_due(view)


class Masked(Scheduler):
    """Solves the top rung's classifier when enough devices have new sums, and follows a move to another network."""

    def prepare(self, context: JobContext) -> bool:
        return new_features.follow_levels(context) or super().prepare(context)

    def due(self, view: FleetView) -> Due | None:
        return decisions.prepare_masked_move(view) or _first_due(view)


class Planned(Scheduler):
    """Asks the planner, which weighs the work of all rungs."""

    plans_rungs = True

    def prepare(self, context: JobContext) -> bool:
        if new_features.follow_levels(context):
            return True
        super().prepare(context)
        decisions.settle_ladder(context)
        return restore_kept_backbone(context)

    def needs_devices(self, session: JobSession) -> bool:
        """Once there is a classifier, the stored sums stand in for absent devices."""
        return not versions.current(session).held_out

    def due(self, view: FleetView) -> Due | None:
        return decisions.due_work(view)

    def must_yield(self, view: FleetView, current: Round) -> bool:
        return decisions.must_yield(view, current)

    def outdated(self, context: JobContext, current: Round) -> str:
        if current.kind != RoundCode.TUNE:
            return ""
        with context.store.reading() as session:
            return "" if fine_tuning.is_of_use(session, current) else candidates.SUPERSEDED


class FollowRoot(Scheduler):
    """A leaf chooses no work: `aggregator.rounds.leaf` opens its root's rounds, and adopts the root's versions."""

    extends_rounds = False

    def prepare(self, context: JobContext) -> bool:  # noqa: ARG002
        return False

    def due(self, view: FleetView) -> Due | None:
        """Find the leaf's own part in the round that its root has opened."""
        return _first_due(view)

    def stops_training(self, session: JobSession, context: JobContext, row: Round) -> bool:  # noqa: ARG002
        state = RootClient.of(context.fleet.peers).state(context.name)
        return state is not None and (state.stops_training or state.training != terms_of(row).first_round)


_BY_NAME: Final[Mapping[str, Scheduler]] = {
    "in_order": InOrder(),
    "masked": Masked(),
    "planned": Planned(),
    "root": FollowRoot(),
}


def of(context: JobContext) -> Scheduler:
    return _BY_NAME[context.fleet.peers.scheduler or context.job.strategy.scheduler]


# --- stopping a round of training that is under way, whether it is open or paused ---
# Only unfinished tasks are cancelled. Finished updates are merged as usual, and a training later goes on from its last
# merged round.

CHECK_EVERY_S: Final = 4.0
"""A check reads a column of every device. This is a little less than the coordinator's longest rest."""
BY_OPERATOR: Final = "aborted by the operator"


def stop_unwanted_training(context: JobContext) -> None:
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
        if names and not of(context).stops_training(session, context, row):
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
