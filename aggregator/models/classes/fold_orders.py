"""Give the devices with pictures their fold orders in turn (BF-240). They receive them with the class names."""

from collections.abc import Sequence
from typing import Final
from zlib import crc32

from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.wire.messages import FOLD_ORDERS

MOST_LISTED: Final = 4 * FOLD_ORDERS
"""Further devices get their order by chance, which spreads that many well enough."""


def listed(session: JobSession) -> list[str]:
    """Name the job's first devices with pictures."""
    return entries.FOLD_ORDERS.get(session) or []


def order_of(device: str, first: Sequence[str]) -> int:
    """`first` is from `listed`."""
    return (first.index(device) if device in first else crc32(device.encode())) % FOLD_ORDERS


def assign(session: JobSession, device: str) -> int:
    """Return a device's order. In a small fleet, a new device takes over the order of one that has left."""
    first = listed(session)
    if device not in first and len(first) < MOST_LISTED:
        members = set(session.scalars(select(Device.id).where(Device.id.in_(first), devices.belongs(session))))
        free = next((at for at, name in enumerate(first) if name not in members), len(first))
        first[free : free + 1] = [device]
        entries.FOLD_ORDERS.put(session, first)
    return order_of(device, first)
