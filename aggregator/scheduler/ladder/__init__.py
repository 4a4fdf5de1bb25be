"""The ladder of a job with a solved classifier: the stages of its rungs, and its queries.

Each version is a model of one rung, with its own backbone and classifier. The top rung is the job's main model
(`versions.current`). A lower one is made when a device needs it or it is requested, and is released once measured.

A rung is always passed as its name, such as `W4A4@96`. It is parsed only where its bits or pixels are needed.
"""

from typing import Final

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.scheduler.ladder import requests, stages
from bitfleet.aggregator.storage import stored_devices, stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model

WITHDRAWN_AT_ROOT: Final = 0
"""A leaf does not know all rounds. This number in `Model.trained_in` stands for one that its root has withdrawn."""


def backbones(session: JobSession) -> set[str]:
    """Return the keys of the backbones of released versions and candidates."""
    return {row.backbone for row in versions.released_and_candidates(session)}


def carries_labels(row: Model) -> bool:
    """Whether solving a version brings labels to devices: it is released, or only lacks the newest ones."""
    return stages.of(row) in {Stage.RELEASED, Stage.APPROVED}


def is_in_use(session: JobSession, row: Model) -> bool:
    """Whether devices may be running a released version. A lower rung loses its scores when it stops learning."""
    return row.is_top or bool(scores.stored_for(session, row.backbone))


def is_withdrawn(session: JobSession, row: Model) -> bool:
    if not row.trained_in:
        return False
    return not {WITHDRAWN_AT_ROOT, *stored_rounds.withdrawn_tuning(session)}.isdisjoint(row.trained_in)


def in_demand(session: JobSession, context: JobContext) -> list[str]:
    """List the rungs that devices need, or that were requested, from the lowest. Unlisted ones come last."""
    return _in_order(session, context, _needed(session, context) | session.once(requests.requested_rungs).keys())


def to_train(session: JobSession, context: JobContext) -> list[str]:
    """Like `in_demand`, but leave out the requests without training."""
    needed = _needed(session, context) if context.trains_for_devices else set()
    requested = {name for name, train in session.once(requests.requested_rungs).items() if train}
    return _in_order(session, context, needed | requested)


def run_or_requested(session: JobSession, context: JobContext) -> set[str]:
    """Like `to_train`, but leave out the rungs that devices only wait for. Leaves do not tell those apart."""
    requested = {name for name, train in session.once(requests.requested_rungs).items() if train}
    return requested | session.once(stored_devices.chosen_rungs) | wanted_at_leaves(context.fleet, context.name)


def _needed(session: JobSession, context: JobContext) -> set[str]:
    return session.once(stored_devices.run_or_wanted) | wanted_at_leaves(context.fleet, context.name)


def _in_order(session: JobSession, context: JobContext, names: set[str]) -> list[str]:
    if not names.isdisjoint(map(str, context.job.sharing_rungs)):
        names.add(TOP_RUNG)  # it carries their training
    rungs = [*map(str, reversed(context.job.rungs)), *requests.unlisted_rungs(session, context.job)]
    return [rung for rung in rungs if rung in names]


def wanted_at_leaves(fleet: FleetContext, job: str) -> set[str]:
    ladders = fleet.peers.ladders(job, online=False)
    return {name for each in ladders.values() for name in each.wanted}
