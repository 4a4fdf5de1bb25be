"""Rungs that operators have fixed for devices. Any that the job can make will do, even outside `precisions`."""

import logging
from collections.abc import Iterable

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models.possible_rungs import integer_bits, parse_possible, rungs_at_precision
from bitfleet.aggregator.planner import budgets, capabilities
from bitfleet.aggregator.planner.rungs.options import memory_bytes
from bitfleet.aggregator.storage.job_state import stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import parse_rung

log = logging.getLogger("bitfleet.aggregator")


def checked_rung(context: JobContext, typed: str) -> Precision:
    """Read a rung as people type it. Raises CommandRefused if no device of this job could be given it."""
    job = context.job
    job.strategy.require_rungs(context.name)
    rung = rungs_at_precision(typed, job)[0] if integer_bits(typed) else parse_possible(typed, job)
    if rung not in (*job.rungs, *job.precisions):
        if_listed = "available only if the job's precisions list it"
        if rung.is_float:
            raise CommandRefused(Fault.CONFLICT, f"rung {typed!r}: fp32 is {if_listed}")
        context.fleet.peers.refuse_at_leaf(f"rung {typed!r}: behind a leaf aggregator, a rung is {if_listed}")
    return rung


def why_unable(job: Job, device: Device, rung: Precision) -> str:
    """Say why a device cannot run a rung. Empty if it can, or has not described itself yet."""
    if not device.has_info:
        return ""
    if not capabilities.runnable(device, [rung]):
        return "its runtime lacks this precision" if capabilities.knows_rungs(device) else "its agent is too old"
    needed_bytes = memory_bytes(job.network, rung)
    allowed_bytes = budgets.limits_of(device).memory_bytes
    if allowed_bytes is not None and needed_bytes > allowed_bytes:
        return f"the model needs {needed_bytes / 1e6:.0f} MB of memory, and may take {allowed_bytes / 1e6:.0f}"
    return ""


def in_force(job: Job, device: Device) -> Precision | None:
    """Return a device's fixed rung, unless the device or the job has changed so that it cannot run that."""
    if not (device.fixed_rung and _is_possible(job, device.fixed_rung)):
        return None
    rung = parse_rung(device.fixed_rung)
    return None if why_unable(job, device, rung) else rung


def unlisted(session: JobSession, job: Job) -> set[str]:
    """Name the rungs that the job's `precisions` lack, and that are fixed, or run until a fixed one is ready."""
    fixed = session.once(stored_devices.fixed_rungs)
    return _possible_unlisted(job, fixed | session.once(stored_devices.chosen_rungs)) if fixed else set()


def still_run(job: Job, rows: Iterable[Device]) -> set[Precision]:
    """Return the rungs that these devices run, although the job's `precisions` lack them."""
    return set(map(parse_rung, _possible_unlisted(job, {row.precision for row in rows})))


def _possible_unlisted(job: Job, names: set[str]) -> set[str]:
    listed = map(str, (*job.rungs, *job.precisions))
    return {name for name in names - set(listed) if name and _is_possible(job, name)}


def drop_unlisted(session: JobSession, job: Job) -> None:
    """On a leaf, let the fleet choose for the devices whose rung has left `precisions`. A root makes no others."""
    names = stored_devices.fixed_rungs(session) - {str(each) for each in (*job.rungs, *job.precisions)}
    for device in session.scalars(select(Device).where(devices.belongs(session), Device.fixed_rung.in_(names))):
        log.warning("device %s: its fixed rung %s is no longer in precisions", device.id, device.fixed_rung)
        device.fixed_rung = ""


def _is_possible(job: Job, name: str) -> bool:
    if name in map(str, (*job.rungs, *job.precisions)):
        return True
    try:
        return str(rung := parse_possible(name, job)) == name and not rung.is_float
    except CommandRefused:
        return False
