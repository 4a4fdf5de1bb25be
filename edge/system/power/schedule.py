"""When a device connects to its fleet, if it has a metered link or sleeps between wakes."""

import os
import time
from calendar import monthrange
from contextlib import suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from enum import Enum, IntEnum, auto
from pathlib import Path
from typing import Final

from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage import files
from bitfleet.edge.storage.files import remove

# --- The monthly limit of a metered link ---
# Months are those of the calendar, in UTC.

TRAFFIC_FILE: Final = "traffic.json"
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


def load_traffic(state_dir: Path) -> Traffic:
    return files.load_numbers(state_dir / TRAFFIC_FILE, Traffic) or Traffic()


def save_traffic(state_dir: Path, traffic: Traffic) -> None:
    files.save_numbers(state_dir / TRAFFIC_FILE, traffic)


# --- The wakes that synchronize ---
# A radio costs more than a picture.

WAKES_FILE: Final = "wakes.json"
DONE_VARIABLE: Final = "BITFLEET_DONE"
"""Names a file that `--once` creates when it ends, for `edge.system.power.sleeper`."""
RETRY_SHARE: Final = 0.25
"""After a wake without a network, the next attempt follows after this share of the interval. It then doubles."""


class Outcome(Enum):
    """How an attempt to synchronize ended."""

    QUIET = auto()
    WORKED = auto()
    """There was work, which usually leads to more: sums to a score, and that to a model."""
    UNREACHABLE = auto()


@dataclass(frozen=True, slots=True)
class Wakes:
    """What one wake leaves for the next.

    Attributes:
        tried_at: the Unix time of the last attempt to synchronize; the next is due `due_s` later.
        slept_s: the planned sleeps since then, for boards whose clock stands still while they are off.
        failures: attempts in a row that reached nobody.
    """

    tried_at: float = 0.0
    due_s: float = 0.0
    slept_s: float = 0.0
    failures: int = 0


def is_due(wakes: Wakes, now: float, sleep_s: float) -> bool:
    """Whether this wake is the one nearest to the next synchronization. It is if the clock was set back."""
    passed_s = max(now - wakes.tried_at, wakes.slept_s)
    return now < wakes.tried_at or passed_s + sleep_s / 2 >= wakes.due_s


def skipped(wakes: Wakes, sleep_s: float) -> Wakes:
    return replace(wakes, slept_s=wakes.slept_s + sleep_s)


def synchronized(wakes: Wakes, outcome: Outcome, now: float, sleep_s: float, sync_s: float) -> Wakes:
    if outcome is Outcome.UNREACHABLE:
        due_s = sync_s * min(1.0, RETRY_SHARE * 2 ** min(wakes.failures, 8))
        return Wakes(now, due_s, sleep_s, wakes.failures + 1)
    return Wakes(now, sync_s if outcome is Outcome.QUIET else 0.0, sleep_s)


def load_wakes(state_dir: Path) -> Wakes:
    return files.load_numbers(state_dir / WAKES_FILE, Wakes) or Wakes()


def save_wakes(state_dir: Path, wakes: Wakes) -> None:
    files.save_numbers(state_dir / WAKES_FILE, wakes)


def must_connect(config: Config, sleep_s: float) -> bool:
    """Whether a connection is due, and a metered link allows it."""
    now = time.time()
    if allowance(load_traffic(config.state_dir), config.metered_mb_per_month, now) is Allowance.NOTHING:
        return False
    return is_due(load_wakes(config.state_dir), now, sleep_s)


def skip_wake(state_dir: Path, sleep_s: float) -> None:
    if sleep_s:
        save_wakes(state_dir, skipped(load_wakes(state_dir), sleep_s))


def make_due(state_dir: Path) -> None:
    with suppress(OSError):
        remove(state_dir / WAKES_FILE)


def report_wake(*, is_done: bool) -> None:
    """Tell the sleeper whether it may switch off. systemd may start a service again within one wake."""
    if file := os.environ.get(DONE_VARIABLE):
        with suppress(OSError):
            if is_done:
                Path(file).touch()
            else:
                Path(file).unlink()
