"""Keeps a device within the monthly limit of a metered link. Months are those of the calendar, in UTC."""

from calendar import monthrange
from dataclasses import dataclass
from datetime import UTC, datetime
from enum import IntEnum
from pathlib import Path
from typing import Final

from bitfleet.edge.system.power import stored

FILE: Final = "traffic.json"
HEAD_START: Final = 0.25
"""The share of the limit that is available on a month's first day. The rest comes evenly."""
LAST_SHARE: Final = 0.98
"""The rest is for saying goodbye."""
PACKET_FACTOR: Final = 1.05
CONNECTION_BYTES: Final = 10_000
CONNECTED_BYTES_PER_S: Final = 15
"""Estimates of what TCP and TLS add: to large messages, for a handshake, and to telemetry and keep-alives."""


class Allowance(IntEnum):
    """What the link may be used for, from the most to the least."""

    TRAINING = 0
    LABELS = 1
    DAILY = 2
    """One connection a day."""
    NOTHING = 3


@dataclass(frozen=True, slots=True)
class Traffic:
    """The bytes used in the month that ends at the Unix time `ends_at`."""

    used_bytes: float = 0.0
    ends_at: float = 0.0


def _month(now: float) -> tuple[float, float]:
    """Return the Unix times at which this month begins and ends."""
    today = datetime.fromtimestamp(now, UTC)
    began_at = datetime(today.year, today.month, 1, tzinfo=UTC).timestamp()
    return began_at, began_at + monthrange(today.year, today.month)[1] * 86_400


def counted(traffic: Traffic, now: float, more_bytes: float = 0.0) -> Traffic:
    """Add bytes. A clock that is set back never starts a new month, and one that was ahead delays none."""
    used_bytes = traffic.used_bytes if now < traffic.ends_at else 0.0
    _, ends_at = _month(now)
    return Traffic(used_bytes + more_bytes, ends_at)


def allowance(traffic: Traffic, limit_mb: float, now: float) -> Allowance:
    if not limit_mb:
        return Allowance.TRAINING
    used_share = counted(traffic, now).used_bytes / (limit_mb * 1e6)
    began_at, ends_at = _month(now)
    due_share = HEAD_START + (1 - HEAD_START) * (now - began_at) / (ends_at - began_at)
    if used_share >= LAST_SHARE:
        return Allowance.NOTHING
    if used_share > due_share:
        return Allowance.DAILY
    return Allowance.LABELS if used_share > due_share / 2 else Allowance.TRAINING


def pause_s(traffic: Traffic, limit_mb: float, now: float) -> float:
    """Return how long to stay away after a connection; 0 if the device may stay connected."""
    allowed = allowance(traffic, limit_mb, now)
    if allowed is Allowance.NOTHING:
        return _month(now)[1] - now
    return 86_400.0 if allowed is Allowance.DAILY else 0.0


def load(state_dir: Path) -> Traffic:
    return stored.load(state_dir / FILE, Traffic) or Traffic()


def save(state_dir: Path, traffic: Traffic) -> None:
    stored.save(state_dir / FILE, traffic)
