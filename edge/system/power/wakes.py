"""Which wakes of a sleeping device synchronize with the fleet. A radio costs more than a picture."""

import os
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from enum import Enum, auto
from pathlib import Path
from typing import Final

from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.files import remove
from bitfleet.edge.system.power import stored, traffic

FILE: Final = "wakes.json"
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


def load(state_dir: Path) -> Wakes:
    return stored.load(state_dir / FILE, Wakes) or Wakes()


def save(state_dir: Path, wakes: Wakes) -> None:
    stored.save(state_dir / FILE, wakes)


def must_connect(config: Config, sleep_s: float) -> bool:
    """Whether a connection is due, and a metered link allows it."""
    now = time.time()
    if traffic.allowance(traffic.load(config.state_dir), config.metered_mb_per_month, now) is traffic.Allowance.NOTHING:
        return False
    return is_due(load(config.state_dir), now, sleep_s)


def skip(state_dir: Path, sleep_s: float) -> None:
    if sleep_s:
        save(state_dir, skipped(load(state_dir), sleep_s))


def make_due(state_dir: Path) -> None:
    with suppress(OSError):
        remove(state_dir / FILE)


def report(*, is_done: bool) -> None:
    """Tell the sleeper whether it may switch off. systemd may start a service again within one wake."""
    if file := os.environ.get(DONE_VARIABLE):
        with suppress(OSError):
            if is_done:
                Path(file).touch()
            else:
                Path(file).unlink()
