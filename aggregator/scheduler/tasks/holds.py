"""Why a job opens no round, whatever work is due."""

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.planner.waits import Wait, Why
from bitfleet.aggregator.scheduler.tasks import has_ended, planning
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Pause, Round, RoundCode, RoundState


def why_held(session: JobSession, context: JobContext, last: Round | None) -> Wait | None:
    """`last` is the job's newest round."""
    if session.get(Pause, ()):
        return Wait(Why.PAUSED)
    if has_ended(context.job, last):
        return Wait(Why.ENDED)
    if context.fleet.space.is_short():
        return Wait(Why.DISK_FULL)
    if context.fleet.presence.is_settling:
        return Wait(Why.RECONNECTING)
    if at := planning.resumes_at(context):
        return Wait(Why.OFF_HOURS, seconds=at - context.fleet.clock(), detail=context.job.hours)
    return None


def rests_after(last: Round) -> bool:
    """Whether the job pauses after a round, until its `deadline_at`. A failed training holds only training."""
    return last.state in {RoundState.ABORTED, RoundState.ROLLED_BACK} and last.kind != RoundCode.TUNE
