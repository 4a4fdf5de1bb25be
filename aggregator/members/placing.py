"""Assign each device to the job that lists its group, or else to the main job."""

from sqlalchemy import select

from aggregator.context import FleetContext, JobContext
from aggregator.storage.records import DeviceChoice
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, Task
from aggregator.tasks import mark_missed


def enter(session: JobSession, fleet: FleetContext, device: Device) -> JobContext:
    """Restrict a session to a device's job, and return that job's context."""
    session.enter(device.job)
    return fleet.jobs[device.job]


def place(session: JobSession, fleet: FleetContext, device: Device) -> bool:
    """Move a device and the session to the job of the device's group. Return whether the device moved.

    Its open tasks are marked as missed. Its precision is chosen again at the next birth message or committed round.
    """
    session.enter(device.job)
    job = fleet.job_of_group(device.group)
    if job == device.job:
        return False
    mark_missed(session, Task.device == device.id)
    if device.job in fleet.jobs:
        fleet.jobs[device.job].uploads.drop(device.id)
    device.job = job
    device.precision = ""
    device.reason = ""
    device.choice = DeviceChoice()
    session.flush()
    session.enter(job)
    return True


def place_all(fleet: FleetContext) -> None:
    """Reassign all devices, because the jobs may have changed since the last start."""
    with fleet.store.of(None).transaction() as session:
        for name, group, job in session.execute(select(Device.id, Device.group, Device.job)).all():
            if fleet.job_of_group(group) != job:
                place(session, fleet, session.get_one(Device, name))
