"""Assign each device to the job that lists its group, or else to the main job."""

from collections.abc import Sequence
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.models import classes, exports
from bitfleet.aggregator.planner.records import DeviceChoice
from bitfleet.aggregator.scheduler import decisions
from bitfleet.aggregator.scheduler.tasks import cancel
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Task

BATCH: Final = 100
"""Devices between two flushes. `JobSession.get` is slow with thousands of pending rows."""


def enter(session: JobSession, fleet: FleetContext, device: Device) -> JobContext:
    """Restrict a session to a device's job, and return that job's context."""
    session.enter(device.job)
    return fleet.jobs[device.job]


def place(session: JobSession, fleet: FleetContext, device: Device) -> bool:
    """Move a device and the session to the job of the device's group. Return whether the device moved.

    Its open tasks are cancelled. Call `welcome` afterwards.
    """
    session.enter(device.job)
    job = fleet.job_of_group(device.group)
    if job == device.job:
        return False
    cancel(session, fleet, Task.device == device.id)
    if device.job in fleet.jobs:
        fleet.jobs[device.job].uploads.drop(device.id)
    start_afresh(device, job)
    session.flush()
    session.enter(job)
    return True


def start_afresh(device: Device, job: str) -> None:
    """Put a device's row into a job, without what its old job has decided."""
    device.job = job
    device.precision = ""
    device.reason = ""
    device.choice = DeviceChoice()
    device.planned_work_j = None


def welcome(session: JobSession, fleet: FleetContext, moved: Sequence[Device]) -> None:
    """Give devices that have moved their new job's precision, model and classes, as if they had just connected."""
    for name, context in fleet.jobs.items():
        members = [row for row in moved if row.job == name and row.has_info and not row.revoked]
        session.enter(name)
        if members:
            decisions.assign(session, context.job, *members)
        for count, row in enumerate(members, 1):
            exports.offer_model(session, context, row)
            classes.send_class_names(session, context, row)
            if not count % BATCH:
                session.flush()


def place_all(fleet: FleetContext) -> None:
    """Reassign all devices, because the jobs have changed, or may have since the last start."""
    with fleet.store.of(None).transaction() as session:
        rows = session.execute(select(Device.id, Device.group, Device.job)).all()
        moved = [session.get_one(Device, name) for name, group, job in rows if fleet.job_of_group(group) != job]
        for device in moved:
            place(session, fleet, device)
        welcome(session, fleet, moved)
