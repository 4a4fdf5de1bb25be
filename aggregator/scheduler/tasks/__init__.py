"""A job's rounds and their tasks, without the state machine: queries here, and who is asked for what beside it."""

from collections.abc import Collection
from itertools import takewhile
from typing import Final

from sqlalchemy import ColumnElement, Select, bindparam, func, select

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.storage import entries, outbox
from bitfleet.aggregator.storage.job_state.stored_rounds import IS_TUNING
from bitfleet.aggregator.storage.job_state.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.queries import once_per_reading
from bitfleet.aggregator.storage.store import JobSession, per_job
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Device,
    LeafSum,
    Round,
    RoundCode,
    Task,
    TaskState,
    Update,
)
from bitfleet.protocol.errors import Refusal
from bitfleet.protocol.wire import messages
from bitfleet.protocol.wire.messages import DeclineReason, Offer, Outcome, Receipt
from bitfleet.protocol.wire.schema import from_map, unpack_map

PUT_OFF: Final = f"{DeclineReason.THROTTLED}: "
"""Begins the note on a task that was declined or stopped to save energy, or because of heat."""
_OPEN_TASK: Final = select(Task.id).where(Task.device == bindparam("device"), Task.state.in_(OPEN_TASKS)).limit(1)
_NEWEST: Final = per_job(
    lambda session: select(Round).where(Round.of_job(session)).order_by(Round.number.desc()).limit(1)
)
COUNTED_FAILURES: Final = 10
_FAILURES: Final = frozenset({Ending.FAILED, Ending.TOO_FEW_CLASSES})


def newest_round(session: JobSession) -> Round | None:
    return session.scalar(_NEWEST(session))


def tasks_of(session: JobSession, number: int, device: str | None = None) -> list[Task]:
    rows = select(Task).where(Task.round == number)
    if device is not None:
        rows = rows.where(Task.device == device)
    return list(session.scalars(rows.order_by(Task.device, Task.id)))


def has_ended(job: Job, last: Round | None) -> bool:
    """Whether the job has finished its final round. `last` is its newest round."""
    limit = job.last_round
    return limit is not None and last is not None and last.number >= limit and last.state in FINISHED


def trains_everything(job: Job, device: Device) -> bool:
    """Whether a device trains more than the classifier in this job."""
    return capabilities.trains_everything(job, device) and not job.trains_classifier_alone


def mean_loss(session: JobSession, number: int) -> float:
    """Return a round's mean training loss over all pictures, in nats."""
    own = select(Update.samples, Update.loss).where(Update.round == number, Update.accepted)
    of_leaves = select(LeafSum.samples, LeafSum.loss).where(LeafSum.round == number)
    rows = [*session.execute(own), *session.execute(of_leaves)]
    return sum(samples * loss for samples, loss in rows) / max(1, sum(samples for samples, _ in rows))


def offer_of(task: Task) -> Offer:
    return from_map(Offer, unpack_map(task.offer))


def at_work(session: JobSession, job: Job, number: int) -> set[str]:
    """Find the devices that are still training for an earlier round. Empty unless the job has a `buffer`."""
    if not job.buffer:
        return set()
    return set(session.scalars(select(Task.device).where(Task.round < number, Task.state.in_(OPEN_TASKS))))


def declined(session: JobSession, names: Collection[str], *, only_tuning: bool = False) -> dict[str, str]:
    """Return the reason for each of these devices that declined its last offer, or its last one of fine-tuning."""
    if not names:
        return {}
    newest = select(Task.device, func.max(Task.round).label("round")).where(Task.device.in_(names))
    if only_tuning:
        newest = newest.where(Task.round.in_(select(Round.number).where(IS_TUNING)))
    last = newest.group_by(Task.device).subquery()
    tasks = select(Task.device, Task.note).join(last, (Task.device == last.c.device) & (Task.round == last.c.round))
    return dict(session.execute(tasks.where(Task.state == TaskState.DECLINED)).all())


def was_put_off(session: JobSession, numbers: Collection[int]) -> bool:
    """Whether a device of these rounds, here or at a leaf, lacked the energy. That is no failure."""
    own = select(Task.round).where(Task.round.in_(numbers), Task.note.startswith(PUT_OFF))
    if session.scalar(own.limit(1)) is not None:
        return True
    return entries.PUT_OFF_AT_LEAF.get(session) in numbers


def note_put_off_at_leaf(session: JobSession, job: str, number: int) -> None:
    entries.PUT_OFF_AT_LEAF.put(session, number, job)


def has_open_task(session: JobSession, device: str) -> bool:
    return session.scalar(_OPEN_TASK, {"device": device}) is not None


def mark_missed(session: JobSession, meant: ColumnElement[bool]) -> None:
    for task in session.scalars(select(Task).where(meant, Task.state.in_(OPEN_TASKS))):
        task.state = TaskState.MISSED


def cancel(session: JobSession, fleet: FleetContext, meant: ColumnElement[bool]) -> None:
    """Like `mark_missed`, and tell the devices that train in the background, which the end of a round does not stop."""
    is_tuning = Task.round.in_(select(Round.number).where(Round.kind == RoundCode.TUNE))
    for task in session.scalars(select(Task).where(meant, is_tuning, Task.state.in_(OPEN_TASKS))).all():
        offer = offer_of(task)
        if offer.background:
            why = "this training task is no longer needed"
            receipt = Receipt(task.id, task.round, bytes(32), Outcome.REFUSED, Refusal.LATE.value, why)
            topic = fleet.topics.receipt(task.device, task.id)
            outbox.post(session, topic, receipt, expires_at=fleet.clock() + offer.deadline_s)
    mark_missed(session, meant)


def committed(context: JobContext, current: Round) -> None:
    """Cache a round's committed state, and notify the listener."""
    context.newest_round = current
    context.fleet.on_transition(context.name, current.number, current.state)


def announce_state(session: JobSession, context: JobContext, current: Round, version: int) -> None:
    """Publish the state of a round and the newest version."""
    state = messages.RoundState(current.number, current.state.value, version, context.on_wire)
    outbox.post(session, context.fleet.topics.round_state(context.on_wire), state, retain=True)


@once_per_reading
def failed_in_a_row(session: JobSession) -> list[Round]:
    """List the newest rounds that have failed, up to a limit, newest first. Paused rounds are skipped."""
    return list(takewhile(lambda row: row.ending in _FAILURES, session.scalars(_newest_decided(session)).all()))


@per_job
def _newest_decided(session: JobSession) -> Select[Round]:
    is_decided = Round.state.in_(FINISHED) & Round.ending.not_in([Ending.PAUSED, Ending.SUPERSEDED])
    return select(Round).where(Round.of_job(session), is_decided).order_by(Round.number.desc()).limit(COUNTED_FAILURES)
