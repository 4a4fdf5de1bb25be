"""Keep each device's status accurate: online means recently heard from (`aggregator.transport.mqtt.presence`)."""

from typing import Any, Final

from sqlalchemy import ColumnElement, select, update

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.devices import telemetry_interval_s
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.wire.messages import Birth, Message, State, Status, Telemetry

EXPIRE_BATCH: Final = 1000
"""The number of devices marked offline per transaction."""
LATE_S: Final = 300.0
"""How late a sleeping device may be after it has missed one connection: time to boot, and to find its network."""
_RESTING: Final = frozenset({Status.SLEEPING, Status.THROTTLED, Status.SAFE_MODE})
"""The statuses that also occur as `lifecycle` in telemetry."""


def _is_expected(seen_at: Any, sync_s: Any, now: float) -> Any:
    return (sync_s > 0) & (seen_at + 2 * sync_s + LATE_S > now)


def are_asleep(now: float) -> ColumnElement[bool]:
    """SQL condition: the device is offline as it has announced, and is not overdue (BF-220)."""
    is_expected: ColumnElement[bool] = _is_expected(Device.seen_at, columns.SYNC_S, now)
    return (Device.status == Status.OFFLINE.value) & is_expected


def back_at(status: str, seen_at: float, sync_s: float, now: float) -> float:
    """Return when a device that `are_asleep` should connect again, and 0 for any other."""
    return seen_at + sync_s if status == Status.OFFLINE and _is_expected(seen_at, sync_s, now) else 0.0


def start(fleet: FleetContext, *, own_broker: bool) -> None:
    """Mark all devices offline until they send a message, since the database may be old or from another machine."""
    was_present = Device.status != Status.OFFLINE.value
    with fleet.store.transaction() as session:
        fleet.presence.interval_s = telemetry_interval_s(session)
        fleet.presence.own_broker = own_broker
        fleet.presence.start(session.scalars(select(Device.id).where(was_present, ~Device.revoked)))
        session.execute(update(Device).where(was_present).values(status=Status.OFFLINE.value))


def on_message(fleet: FleetContext, device: Device, message: Message, at_s: float, *, retained: bool) -> None:
    """Update a device's status from any of its messages, before the message is handled."""
    presence = fleet.presence
    if isinstance(message, State | Birth):
        if message.session < device.session:
            return
        is_will = isinstance(message, State) and message.status is Status.OFFLINE
        if is_will:
            presence.on_will(device.id, at_s)
        elif not retained or message.session > device.session or _only_broker_knows(fleet, device):
            _on_heard(fleet, device, message, at_s)
        if isinstance(message, State) and presence.has_spoken(device.id):
            devices.on_state(device, message)
    elif device.status != Status.OFFLINE:
        _on_heard(fleet, device, message, at_s)
    elif not presence.predates_will(device.id, at_s):
        _on_heard(fleet, device, message, at_s)
        if device.has_info:
            lifecycle = message.lifecycle if isinstance(message, Telemetry) else ""
            device.status = lifecycle if lifecycle in _RESTING else Status.ONLINE.value


def _on_heard(fleet: FleetContext, device: Device, message: Message, at_s: float) -> None:
    fleet.presence.on_heard(device.id, at_s, sends_telemetry=isinstance(message, Telemetry) or _sends_telemetry(device))


def _sends_telemetry(device: Device) -> bool:
    return device.report.is_received


def _only_broker_knows(fleet: FleetContext, device: Device) -> bool:
    """Whether a retained state must be trusted, because a client without telemetry may have stayed connected."""
    return not (fleet.presence.own_broker or _sends_telemetry(device))


def expire(fleet: FleetContext, handled_until_s: float) -> None:
    """Mark silent devices offline. Messages that arrived after `handled_until_s` may still be in the queue."""
    overdue = fleet.presence.overdue(handled_until_s)
    for first in range(0, len(overdue), EXPIRE_BATCH):
        names = overdue[first : first + EXPIRE_BATCH]
        with fleet.store.transaction() as session:
            for device in session.scalars(select(Device).where(Device.id.in_(names))):
                device.status = Status.OFFLINE.value
        fleet.presence.forget(names)
