"""What each rung is doing, or why it waits. The status, the page and the API all show this."""

from collections.abc import Iterator, Sequence
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.devices import decline_detail
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models import quantizing, versions
from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import NAMED, Wait, Why
from bitfleet.aggregator.scheduler import ladder, tasks
from bitfleet.aggregator.scheduler.ladder import candidates, fine_tuning, requests, stages
from bitfleet.aggregator.scheduler.tasks import newest_round, terms_of
from bitfleet.aggregator.storage import stored_devices, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OpenTask
from bitfleet.aggregator.storage.tables import FINISHED, Round, RoundCode

_WORK: Final[dict[str, Why]] = {
    RoundCode.SOLVE: Why.SOLVING,
    RoundCode.SCORE: Why.MEASURING,
    RoundCode.TUNE: Why.TRAINING,
}
_BUSY: Final = frozenset(
    {*_WORK.values(), Why.DEVICES_TRAIN, Why.QUEUED, Why.QUANTIZING, Why.BEING_TRIED, Why.NOT_MEASURED}
    | {Why.JUST_FAILED, Why.AFTER_FAILURE, Why.RECONNECTING}
)


@once_per_reading
def of_rungs(session: JobSession, context: JobContext, also: tuple[str, ...] = ()) -> list[RungActivity]:
    """Describe the job's rungs from the top, and `also` these. Empty if it trains from scratch."""
    newest = versions.released(session) | {row.rung: row for row in versions.candidates(session)}
    requested = session.once(requests.requested_rungs)
    in_use = {TOP_RUNG, *ladder.in_demand(session, context)}
    open_rung = _rung_of_open_round(session)
    named = context.job.rung_name
    found = list[RungActivity]()
    for name in dict.fromkeys([*requests.all_rungs(session, context.job), *also]):
        rounds = _last_rounds(session, name) if name in in_use or name == open_rung else []
        wait = _work(session, context, name, rounds) or _wait(session, context, name, is_in_use=name in in_use)
        sentence = wait.sentence(named) if wait.rung else f"{named(name)}: {wait}"
        activity = RungActivity(
            rung=name,
            code=wait.why,
            text=" ".join([sentence, *_from_devices(session, context, wait.why, rounds)]),
            is_busy=_is_busy(context, name, wait.why, found),
            stage=stages.of(newest[name]) if name in newest else None,
            requested=name in requested,
            training_requested=requested.get(name, False),
        )
        found.append(activity)
    return found


def _is_busy(context: JobContext, rung: str, why: Why, above: Sequence[RungActivity]) -> bool:
    """A rung that waits for another one's training is busy while that one is."""
    if why not in {Why.SHARES_TRAINING, Why.AWAITS_TEACHER}:
        return why in _BUSY
    awaited = TOP_RUNG if why is Why.SHARES_TRAINING else candidates.teacher_of(context.job, rung)
    return any(each.is_busy for each in above if each.rung == awaited)


def _rung_of_open_round(session: JobSession) -> str:
    """A round goes on even if no device needs its rung any more."""
    current = session.once(newest_round)
    return "" if current is None or current.state in FINISHED else terms_of(current).rung


def _last_rounds(session: JobSession, rung: str) -> list[Round]:
    """List a rung's last round of sums or scores, and the job's last round of training if that was for this rung."""
    rows = stored_rounds.last_for_features(session, rung), fine_tuning.newest_tuning(session)
    return [row for row in rows if row is not None and terms_of(row).rung == rung]


def _numbers(session: JobSession, row: Round) -> tuple[int, ...]:
    return stored_rounds.with_pauses(session, row) if row.kind == RoundCode.TUNE else (row.number,)


def _open_tasks(session: JobSession, context: JobContext, row: Round) -> list[OpenTask]:
    numbers = _numbers(session, row)
    since = context.fleet.clock() - context.job.deadline_s
    return [task for task in stored_tasks.open_tasks(session) if task.round in numbers and task.offered_at > since]


def _work(session: JobSession, context: JobContext, rung: str, rounds: Sequence[Round]) -> Wait | None:
    """Devices go on working after their round has made way for another."""
    for row in rounds:
        owing = {task.device for task in _open_tasks(session, context, row)}
        if row.state not in FINISHED or (owing and not owing.isdisjoint(stored_devices.online_members(session))):
            return Wait(_WORK[row.kind], rung)
    return None


def _wait(session: JobSession, context: JobContext, rung: str, *, is_in_use: bool) -> Wait:
    if wait := context.fleet.peers.wait_for_root(rung):
        return wait
    if not is_in_use:
        running = quantizing.as_wait(context)
        return running if running and running.rung == rung else Wait(Why.UNUSED, rung)
    last = session.once(newest_round)
    if hold := tasks.why_held(session, context, last) or _after_failure(context, last):
        return hold
    if not session.once(versions.current).held_out:
        return _before_first_model(context, rung)
    if context.job.helpers:
        return Wait(Why.MASKED, rung, count=context.job.least)
    return _of_policy(context, rung)


def _of_policy(context: JobContext, rung: str) -> Wait:
    running = quantizing.as_wait(context)
    if running and running.rung == rung:
        return running  # the reasons are not renewed while a round is open
    wait = context.reasons.get(rung)
    if wait is None or (running and wait.why is Why.QUANTIZING):
        return Wait(Why.QUEUED, rung)
    return wait


def _after_failure(context: JobContext, last: Round | None) -> Wait | None:
    if last is None or not tasks.rests_after(last):
        return None
    left_s = last.deadline_at - context.fleet.clock()
    return Wait(Why.AFTER_FAILURE, seconds=left_s, detail=last.note) if left_s > 0 else None


def _before_first_model(context: JobContext, rung: str) -> Wait:
    if running := quantizing.as_wait(context):
        return running if rung == TOP_RUNG else Wait(Why.QUEUED, rung)
    if failure := quantizing.failure(context, rung):
        return Wait(Why.NOT_QUANTIZED, rung, detail=failure)
    return Wait(Why.NO_MODEL, rung, count=context.job.least)


def _from_devices(session: JobSession, context: JobContext, why: Why, rounds: Sequence[Round]) -> Iterator[str]:
    """Quote the devices that have paused their work for a rung, or declined it."""
    for row in rounds:
        notes = stored_tasks.progress_notes(session, _open_tasks(session, context, row))
        for name in list(notes)[:NAMED]:
            yield f"{name} reports: {notes[name]}."
        declined = stored_tasks.declined_tasks(session, _numbers(session, row))
        if row.kind != RoundCode.TUNE:
            declined = [task for task in declined if capabilities.rests(task.retry_at, context.fleet.clock())]
        elif why not in {Why.TRAINING, Why.JUST_FAILED, Why.TOO_MANY_FAILURES}:
            continue
        for task in declined[:NAMED]:
            yield f"{task.device} has declined: {decline_detail(task.note)}."
