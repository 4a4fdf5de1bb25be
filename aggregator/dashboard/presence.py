"""Shows a device's name with its state, and how long it has been offline."""

import time
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import select

from bitfleet.aggregator.api.views.devices import PAUSED_FOR_ENERGY
from bitfleet.aggregator.dashboard.parts import badge, box, link, say, when
from bitfleet.aggregator.devices.liveness import back_at
from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.storage.columns import SYNC_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.wire.messages import Status


@dataclass(frozen=True, slots=True)
class Presence:
    """A device's last known state, and when it was last seen."""

    status: str
    seen_at: float
    revoked: bool = False
    quarantined: str = ""
    display_name: str = ""
    sync_s: float = 0.0

    @property
    def is_online(self) -> bool:
        return self.status == Status.ONLINE and not self.revoked


COLUMNS: Final = (
    Device.status,
    Device.seen_at,
    Device.revoked,
    Device.quarantined,
    Device.display_name,
    SYNC_S.label("sync_s"),
)


def presence_of(row: Any) -> Presence:
    """Convert a device, or a row that has `COLUMNS`."""
    sync_s = row.info_or_blank.sync_s if isinstance(row, Device) else row.sync_s
    return Presence(row.status, row.seen_at, row.revoked, row.quarantined, row.display_name, sync_s)


def presences(session: JobSession, names: Iterable[str]) -> Mapping[str, Presence]:
    rows = session.execute(select(Device.id, *COLUMNS).where(Device.id.in_(list(names))))
    return {row.id: presence_of(row) for row in rows}


def doing(report: DeviceReport) -> str:
    """Format an agent's last reported activity, such as `training 35%`."""
    progress = f" {report.progress:.0%}" if report.task else ""
    if report.is_saving_energy:
        return f"{PAUSED_FOR_ENERGY} at {report.progress:.0%}"
    return f"{report.lifecycle.lower()}{progress}" if report.lifecycle else "–"


def show_presence(device: Presence) -> None:
    if device.revoked:
        badge("removed")
    elif device.quarantined:
        badge("quarantined")
    elif device.status != Status.OFFLINE:
        badge(device.status, device.status.replace("-", " "))
    elif back_at(device.status, device.seen_at, device.sync_s, time.time()):
        badge(Status.SLEEPING.value)
    elif device.seen_at:
        with box("badge", "span"), box(tag="span"):
            say("offline for ")
            when(device.seen_at, "for")
    else:
        badge("never", "never connected")


def show_name(device: str, display_name: str) -> None:
    """Show a device's display name and id."""
    link(display_name or device, f"/devices/{device}")
    if display_name:
        say(f" {device}", "soft small")


def show_device(device: str, presence: Presence | None) -> None:
    """Show a device's name, and its state unless it is online."""
    with box("named", "span"):
        show_name(device, presence.display_name if presence else "")
        if presence and not presence.is_online:
            show_presence(presence)
