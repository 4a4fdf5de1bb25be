"""Devices that went offline during a round, and those that can take their place."""

from typing import Final

from sqlalchemy import ColumnElement, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.rounds import eligibility, kinds, schedulers
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.job_state.stored_tasks import OPEN_TASKS
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, Device, Round, RoundState, Task, TaskState
from bitfleet.protocol.wire.messages import TELEMETRY_S, Status

WENT_OFFLINE: Final = "went offline"
"""The note on a task that a starved round has stopped waiting for."""
REPORTS: Final = 3
"""A device is stuck if this many reports in a row show no progress."""
_IS_LOST: Final = (Task.state == TaskState.MISSED) | (Task.state.in_(OPEN_TASKS) & (Task.note == WENT_OFFLINE))


def offline(session: JobSession, tasks: ColumnElement[bool]) -> set[str]:
    """Find the offline devices that owe an update for one of these tasks."""
    owing = select(Task.device).where(tasks, Task.state.in_(OPEN_TASKS))
    away = select(Device.id).where(devices.belongs(session), Device.status == Status.OFFLINE.value)
    return set(session.scalars(away.where(Device.id.in_(owing))))


def gone(session: JobSession, context: JobContext, tasks: ColumnElement[bool]) -> set[str]:
    """Like `offline`, but only devices past their grace period. Their updates still count if they arrive in time."""
    return {name for name in offline(session, tasks) if not context.fleet.presence.grace_left_s(name)}


def all_offline(session: JobSession, tasks: ColumnElement[bool]) -> bool:
    """Whether every device that owes an update is offline. Quick, since it stops at the first that is not."""
    status = select(Device.status).where(Device.id == Task.device).scalar_subquery()
    working = select(Task.id).where(tasks, Task.state.in_(OPEN_TASKS), status != Status.OFFLINE.value)
    return session.scalar(working.limit(1)) is None


def progressing(session: JobSession, context: JobContext, current: Round) -> bool:
    """Whether a round past its deadline goes on, because a device has just reported progress on its task.

    It does so for the job's `deadline_s` at most. A leaf has to keep the deadline of its root.
    """
    now = context.fleet.clock()
    may_go_on = kinds.of_round(current).is_patient and schedulers.of(context).extends_rounds
    if not may_go_on or now - current.opened_at > context.job.deadline_s:
        return False
    has_moved = columns.MOVED_AT > now - REPORTS * max(TELEMETRY_S, context.fleet.presence.interval_s)
    working = (
        select(Task.id)
        .join(Device, Device.id == Task.device)
        .where(Task.round == current.number, Task.state.in_(OPEN_TASKS))
    )
    working = working.where(columns.TASK == Task.id, has_moved, Device.status == Status.ONLINE.value)
    return session.scalar(working.limit(1)) is not None


def note_offline(session: JobSession, current: Round) -> None:
    own = Task.round == current.number
    for task in session.scalars(select(Task).where(own, Task.device.in_(offline(session, own)))):
        if task.state in OPEN_TASKS:
            task.note = WENT_OFFLINE


def has_lost_devices(session: JobSession, current: Round) -> bool:
    """Whether any device in a starved round went offline, was removed or was quarantined."""
    return session.scalar(select(Task.id).where(Task.round == current.number, _IS_LOST).limit(1)) is not None


def is_stalled(session: JobSession, context: JobContext, ready: int) -> bool:
    """Whether a leaf with this many `ready` devices cannot contribute, so that its root should not wait for it."""
    current = newest_round(session)
    if current is None or current.state in FINISHED:
        is_empty = not (ready or devices.may_be_available(session, context.fleet.clock()))
        return is_empty and not context.fleet.presence.is_settling
    return current.state is RoundState.STARVED and has_lost_devices(session, current)


def substitutes(session: JobSession, context: JobContext, current: Round) -> list[Device]:
    """List the eligible devices that a starved round has not selected yet, or that have come back."""
    if context.job.per_round and not has_lost_devices(session, current):
        return []  # a task that fails everywhere would run through the whole fleet without a pause
    asked = select(Task.device).where(Task.round == current.number, ~_IS_LOST)
    others = select(Device).where(devices.are_there(session, context.fleet.clock()), Device.id.not_in(asked))
    rows = session.scalars(others).all()
    excluded = eligibility.excluded(session, context, rows, current.number)
    return [row for row in rows if row.id not in excluded]
