"""Reads the pins of a job and of its devices."""

from collections import defaultdict

from bitfleet.aggregator.api.queries import rung_namer_at, view
from bitfleet.aggregator.api.views.pins import DevicePin, PinnedVersion, PinsView, SharedPin, owner
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import pins
from bitfleet.aggregator.planner.pins import Pin
from bitfleet.aggregator.scheduler import pinning
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device


def pins_view(session: JobSession, context: JobContext) -> PinsView:
    arrivals = pins.arrivals(session, context)
    return PinsView(
        shared=[shared_pin(group, pin) for group, pin in sorted(pins.shared(session).items())],
        devices=sum(each.devices for each in arrivals),
        arrived=sum(each.arrived for each in arrivals),
        offline=sum(each.offline for each in arrivals),
        versions=[
            view(PinnedVersion, each, rung=rung_namer_at(session, context.job, each.version)(each.rung))
            for each in arrivals
        ],
        is_spreading=bool(arrivals or pins.shared(session)) and pinning.is_spreading(session),
    )


def shared_pin(group: str, pin: Pin) -> SharedPin:
    return SharedPin(group=group, version=pin.version, is_rollback=pin.is_rollback, has_ended=pin.is_forgotten)


def device_pin(session: JobSession, row: Device) -> DevicePin | None:
    """Describe the pin that applies to a device of any job."""
    before = session.job
    session.enter(row.job)
    found = None if row.revoked else pins.in_force(session, row)
    session.enter(before)
    if found is None:
        return None
    scope, pin = found
    if pin.version is None:
        return DevicePin(by=scope.value, version=None)
    return DevicePin(
        by=scope.value,
        version=pin.version if row.pinned_version is None else row.pinned_version,
        is_rollback=pin.is_rollback,
        has_arrived=row.has_pinned_file,
        is_agent_too_old=row.has_info and not row.knows_pins,
    )


def owners_by_version(session: JobSession) -> dict[int, list[str]]:
    """Say whose pins hold each version: `the job`, `group lab` or `devices`."""
    named = [(owner(group), pin) for group, pin in sorted(pins.shared(session).items())]
    named += [("devices", pin) for pin in pins.own_pins(session)]
    owners = defaultdict[int, dict[str, None]](dict)
    for name, pin in named:
        for file in () if pin.is_forgotten else pin.files.values():
            owners[file.version][name] = None
    return {version: list(names) for version, names in owners.items()}
