"""Rungs that operators have asked for: fixed for a device, or requested for the job."""

import logging
from collections.abc import Collection, Iterable

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import quantizing
from bitfleet.aggregator.models.export_order import integer_bits, parse_possible, rungs_at_precision
from bitfleet.aggregator.planner import budgets, capabilities
from bitfleet.aggregator.planner.rungs.options import memory_bytes
from bitfleet.aggregator.storage import entries, stored_devices
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.spelling import spell
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.model.rungs import network_title, parse_rung, stored_name

# --- rungs that are fixed for devices; any that the job can make will do, even outside `precisions` ---

log = logging.getLogger("bitfleet.aggregator")


def checked_fixed_rung(context: JobContext, typed: str) -> Precision:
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


def why_unable_to_run(job: Job, device: Device, rung: Precision) -> str:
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


def fixed_rung_of(job: Job, device: Device) -> Precision | None:
    """Return a device's fixed rung, unless the device or the job has changed so that it cannot run that."""
    is_valid = device.fixed_rung and can_be_given(job, device, device.fixed_rung)
    return parse_rung(device.fixed_rung) if is_valid else None


def can_be_given(job: Job, device: Device, rung: str) -> bool:
    """Whether the job can plan for a rung, and the device can run it."""
    is_possible = _is_possible(job, rung) if job.rungs else rung in map(str, job.precisions)
    return is_possible and not why_unable_to_run(job, device, parse_rung(rung))


def unlisted_fixed_rungs(session: JobSession, job: Job) -> set[str]:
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


# --- requests; each is kept up to date like a rung that a device needs, and trained if asked ---

_Requests = entries.Entry[dict[str, bool]]


def requested_rungs(session: JobSession) -> dict[str, bool]:
    """Return the job's requested rungs, each with whether it is to be trained."""
    return _read(session, entries.REQUESTED_ONCE) | _read(session, entries.REQUESTED_RUNGS)


def requested_once(session: JobSession) -> Collection[str]:
    return _read(session, entries.REQUESTED_ONCE)


def unlisted_rungs(session: JobSession, job: Job) -> list[str]:
    """Name the requested or fixed rungs that the job's `precisions` lack. No device chooses them by itself.

    A request is ignored once its rung has been removed from that setting, or the job has moved to another network.
    """
    names = session.once(requested_rungs).keys() - map(str, job.rungs)
    architectures = (entries.UNLISTED_RUNGS.get(session) or {}) if names else {}
    requested = {name for name in names if architectures.get(name) == job.architecture}
    return sorted(requested | unlisted_fixed_rungs(session, job), reverse=True)


def all_rungs(session: JobSession, job: Job) -> list[str]:
    """Name the job's rungs from the top, and then the unlisted ones."""
    return [*map(str, job.rungs), *unlisted_rungs(session, job)]


def request_rung(context: JobContext, rung: str, *, train: bool = False, once: bool = False) -> str:
    """Store a request in place of the rung's earlier one, and return the rung's name. Raises CommandRefused.

    A request for `once` replaces none, and ends by itself after the rung is made.
    """
    name = checked_name(context, rung)
    if train and once:
        raise CommandRefused(Fault.CONFLICT, "fine-tuning needs a lasting request: give either train or once")
    if train and context.job.network.is_frozen:
        raise CommandRefused(Fault.CONFLICT, f"{network_title(context.job.network)} cannot be fine-tuned")
    if train and not context.job.training_share:
        raise CommandRefused(
            Fault.CONFLICT, f"{name} cannot be fine-tuned: fine-tuning is turned off (training_share = 0)"
        )
    with context.store.transaction() as session:
        entry = entries.REQUESTED_ONCE if once else entries.REQUESTED_RUNGS
        entry.put(session, _read(session, entry) | {name: train})
        if name not in map(str, context.job.rungs):
            unlisted = entries.UNLISTED_RUNGS.get(session) or {}
            entries.UNLISTED_RUNGS.put(session, unlisted | {name: context.job.architecture})
    context.reasons.pop(name, None)
    return name


def cancel_rung_request(context: JobContext, rung: str) -> None:
    """Leave a rung to the devices' needs again. Its files stay. Raises CommandRefused."""
    with context.store.transaction() as session:
        name = (
            rung.upper() if rung.upper() in requested_rungs(session) else checked_name(context, rung)
        )  # the ladder may change
        _remove(session, entries.REQUESTED_RUNGS, [name])
        _remove(session, entries.REQUESTED_ONCE, [name])
    context.reasons.pop(name, None)


def fulfil(session: JobSession, rungs: Collection[str]) -> None:
    """End the requests to make these rungs once."""
    _remove(session, entries.REQUESTED_ONCE, rungs)


def end_failed(context: JobContext) -> None:
    """End the requests to make a rung once whose quantizing has failed, rather than try it again for nobody."""
    failed = quantizing.due_for_retry(context)
    if not failed:
        return
    with context.store.reading() as session:
        ended = failed.intersection(requested_once(session))
    for rung in ended:
        with context.store.transaction() as session:
            fulfil(session, [rung])
        log.warning("%s could not be made for its export, and is not tried again until the next one", rung)
        quantizing.forget_failure(context, rung)


def _remove(session: JobSession, entry: _Requests, rungs: Collection[str]) -> None:
    requested = _read(session, entry)
    if not requested.keys().isdisjoint(rungs):
        entry.put(session, {name: train for name, train in requested.items() if name not in rungs})


def _read(session: JobSession, entry: _Requests) -> dict[str, bool]:
    return entry.get(session) or {}


def checked_name(context: JobContext, rung: str) -> str:
    context.job.strategy.require_rungs(context.name, several=True)
    context.fleet.peers.refuse_at_leaf("this is a leaf aggregator: ask its root for the rung")
    name = stored_name(rung, context.job.network)
    if name in map(str, context.job.rungs):
        return name
    possible = rungs_at_precision(rung, context.job)[0] if integer_bits(rung) else parse_possible(rung, context.job)
    if possible.is_float:
        advice = f"'{spell('export --precision fp32')}' writes it from the top rung's weights"
        raise CommandRefused(Fault.NOT_FOUND, f"fp32 has no layers of its own: {advice}")
    return str(possible)
