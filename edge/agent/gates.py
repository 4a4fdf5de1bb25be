"""Conditions under which a device does not train. Each gate is one rule, and the first closed gate applies."""

import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from datetime import datetime
from typing import Final, Protocol, Self

from bitfleet.common.hours import Hours
from bitfleet.edge.agent.slots import Role, Slots
from bitfleet.edge.storage.journal import Journal, Lifecycle
from bitfleet.edge.system.board import boot_id
from bitfleet.protocol.wire.messages import DeclineReason

MINUTE_S: Final = 60.0
CRASHES: Final = 5
WINDOW_S: Final = 10 * MINUTE_S
SHORT_LIFE_S: Final = MINUTE_S
SAFE_MODE_S: Final = 10 * MINUTE_S
RESCUE_RETRY_S: Final = 60 * MINUTE_S
"""Only the user or a newer agent can change this state."""


@dataclass(frozen=True, slots=True)
class Closed:
    """Why a gate is closed (as a code and as text), the lifecycle state until it opens, and when to ask again."""

    state: Lifecycle
    reason: DeclineReason
    detail: str
    retry_after_s: float


class Gate(Protocol):
    """One rule."""

    def check(self) -> Closed | None:
        """Return None if tasks are accepted."""
        ...


def first_closed(gates: Iterable[Gate]) -> Closed | None:
    return next((closed for gate in gates if (closed := gate.check()) is not None), None)


@dataclass(frozen=True, slots=True)
class QuietHoursGate:
    """Closed during quiet hours, in the device's local time."""

    hours: Hours
    now: Callable[[], datetime]

    def check(self) -> Closed | None:
        now = self.now()
        if not self.hours.contains(now.time()):
            return None
        detail = f"quiet hours {self.hours}"
        left_s = self.hours.seconds_to_end(now.time())
        return Closed(Lifecycle.SLEEPING, DeclineReason.SLEEPING, detail, left_s)


@dataclass(frozen=True, slots=True)
class TemperatureGate:
    """Closed above `max_c`, for two minutes at a time, which is about how long a passive heat sink takes to cool."""

    max_c: float
    read_c: Callable[[], float | None]

    def check(self) -> Closed | None:
        now_c = self.read_c()
        if now_c is None or now_c <= self.max_c:
            return None
        detail = f"{now_c:.0f} °C, expected at most {self.max_c:.0f} °C"
        return Closed(Lifecycle.THROTTLED, DeclineReason.THROTTLED, detail, 2 * MINUTE_S)


class CrashLoop:
    """Closed after `CRASHES` runs within `WINDOW_S` that each lasted less than `SHORT_LIFE_S`.

    A device whose agent keeps crashing stops training but stays reachable, so that it can be repaired. The gate opens
    once the agent has run for `SAFE_MODE_S`. Entering the context records a start, and a clean exit removes it.
    Starts from before the machine's last boot do not count, because a timer or a flat battery cuts the power.
    """

    def __init__(
        self,
        journal: Journal,
        clock: Callable[[], float] = time.time,
        monotonic: Callable[[], float] = time.monotonic,
        boot: Callable[[], str] = boot_id,
    ) -> None:
        self._journal = journal
        self._clock = clock
        self._monotonic = monotonic
        self._boot = boot()
        self._born_s = monotonic()
        self._looping = False

    def __enter__(self) -> Self:
        now = self._clock()
        record = self._journal.record
        earlier = record.starts if record.machine_boot in {"", self._boot} else ()
        # Use the absolute difference, because the clock may have been set back.
        recent = [start for start in earlier if abs(now - start) <= WINDOW_S]
        starts = (*recent[-CRASHES:], now)
        self._journal.change(starts=starts, machine_boot=self._boot)
        self._looping = len(recent) >= CRASHES
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None:
            self._journal.change(starts=self._journal.record.starts[:-1])

    def check(self) -> Closed | None:
        """Check the gate, and forget earlier starts once the agent has run long enough."""
        left_s = (SAFE_MODE_S if self._looping else SHORT_LIFE_S) - (self._monotonic() - self._born_s)
        if left_s <= 0:
            if self._journal.record.starts:
                self._journal.change(starts=())
            self._looping = False
        if not self._looping:
            return None
        detail = f"{CRASHES} crashes within {WINDOW_S / MINUTE_S:.0f} minutes; inference only for now"
        return Closed(Lifecycle.SAFE_MODE, DeclineReason.SAFE_MODE, detail, left_s)


class Rescue:
    """Closed while the packaged agent stands in for a newer one that kept crashing, until an update arrives.

    It also tells the launcher that the agent is healthy, once it has run long enough or exits the context cleanly.
    `slots` is None if the agent was not started by the launcher.
    """

    def __init__(self, slots: Slots | None, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._slots = slots
        self._monotonic = monotonic
        self._lived_at_s = monotonic() + SHORT_LIFE_S

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None and self._slots is not None:
            self._slots.live()

    def check(self) -> Closed | None:
        if self._slots is None:
            return None
        if self._monotonic() >= self._lived_at_s:
            self._slots.live()
        if self._slots.launch.role is not Role.RESCUE:
            return None
        detail = "the newer agent kept crashing, so the installed one runs; inference only for now"
        return Closed(Lifecycle.SAFE_MODE, DeclineReason.SAFE_MODE, detail, RESCUE_RETRY_S)
