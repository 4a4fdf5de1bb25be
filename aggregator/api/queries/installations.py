"""Reads the record of the files that devices have run."""

from collections.abc import Callable
from functools import cache

from bitfleet.aggregator.api.queries import Page, Window, page_of, rung_namer_at, view
from bitfleet.aggregator.api.views.installations import InstallationView
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.storage import stored_installations
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Installation
from bitfleet.protocol.errors import ProtocolError


def installations_of(
    session: JobSession, fleet: FleetContext, device: str, window: Window, at: float | None = None
) -> Page[InstallationView]:
    """List a device's entries, newest first, or only the one that says what it ran `at` a time."""
    conditions = [Installation.device == device]
    if at is not None:
        conditions.append(Installation.number == stored_installations.number_in_force(device, at))
    rows = page_of(session, Installation, conditions, [Installation.number], window, newest_first=True)
    return rows.map(_viewer(session, fleet))


def installed_everywhere(
    session: JobSession, fleet: FleetContext, window: Window, at: float | None = None
) -> Page[InstallationView]:
    """List what each member runs, by id. For a time, this includes the devices that have been revoked."""
    has_entry = stored_installations.number_in_force(Device.id, at).is_not(None)
    conditions = [has_entry & ~Device.revoked if at is None else has_entry]
    devices = page_of(session, Device, conditions, [Device.id], window)
    rows = stored_installations.in_force(session, [device.id for device in devices.rows], at)
    return Page(list(rows.values()), devices.next).map(_viewer(session, fleet))


def _viewer(session: JobSession, fleet: FleetContext) -> Callable[[Installation], InstallationView]:
    @cache
    def name_of(job: str, version: int | None, rung: str) -> str:
        if version is None or job not in fleet.jobs:
            return rung
        before = session.job
        session.enter(job)
        named = rung_namer_at(session, fleet.jobs[job].job, version)
        session.enter(before)
        try:
            return named(rung)
        except ProtocolError:  # a device may report any text
            return rung

    return lambda row: view(InstallationView, row, name=name_of(row.job, row.version, row.rung))
