"""What chooses a job's next work. Its strategy names a scheduler, and a leaf aggregator follows its root instead."""

from collections.abc import Mapping
from typing import ClassVar, Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import classes, versions
from bitfleet.aggregator.rounds import kinds, new_levels
from bitfleet.aggregator.rounds.restoring import restore_kept_backbone
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.scheduler.ladder import candidates, fine_tuning
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.scheduler.view import Due, FleetView
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Round, RoundCode
from bitfleet.aggregator.transport.leaves.client import RootClient


class InOrder:
    """Opens the first of the job's kinds of round that is due.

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

    def due(self, view: FleetView) -> Due | None:
        """Return the most urgent work, if there is any."""
        return next((each for kind in kinds.of_job(view.context.job) for each in kind.due(view)), None)

    def must_yield(self, view: FleetView, current: Round) -> bool:  # noqa: ARG002
        """Whether an open round stops waiting for its devices, because other work is due."""
        return False

    def stops_training(self, session: JobSession, context: JobContext, row: Round) -> bool:
        """Whether the devices of an open or paused round of fine-tuning stop."""
        return fine_tuning.must_stop(session, context, row)

    def outdated(self, context: JobContext, current: Round) -> str:  # noqa: ARG002
        """Say why an unfinished round is of no use any more. Empty if it still is."""
        return ""


class Masked(InOrder):
    """Solves the top rung's classifier when enough devices have new sums, and follows a move to another network."""

    def prepare(self, context: JobContext) -> bool:
        return new_levels.follow_devices(context) or super().prepare(context)

    def due(self, view: FleetView) -> Due | None:
        return decisions.prepare_masked_move(view) or super().due(view)


class Planned(InOrder):
    """Asks the planner, which weighs the work of all rungs."""

    plans_rungs = True

    def prepare(self, context: JobContext) -> bool:
        if new_levels.follow_devices(context):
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


class FollowRoot(InOrder):
    """A leaf chooses no work: `aggregator.rounds.leaf` opens its root's rounds, and adopts the root's versions."""

    extends_rounds = False

    def prepare(self, context: JobContext) -> bool:  # noqa: ARG002
        return False

    def stops_training(self, session: JobSession, context: JobContext, row: Round) -> bool:  # noqa: ARG002
        state = RootClient.of(context.fleet.peers).state(context.name)
        return state is not None and (state.stops_training or state.training != terms_of(row).first_round)


_BY_NAME: Final[Mapping[str, InOrder]] = {
    "in_order": InOrder(),
    "masked": Masked(),
    "planned": Planned(),
    "root": FollowRoot(),
}


def of(context: JobContext) -> InOrder:
    return _BY_NAME[context.fleet.peers.scheduler or context.job.strategy.scheduler]
