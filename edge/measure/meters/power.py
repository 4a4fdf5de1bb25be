"""The rule for every measured figure: how long a meter is watched, and when its result is too rough.

A meter cannot resolve one inference. It shows the power at rest and during steady work, and the difference is the
work's. Readings count only once the meter has caught up with the change, and only while the work goes on.
"""

import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from itertools import pairwise
from math import hypot, inf, remainder, sqrt
from statistics import fmean, stdev
from typing import Final, TypeVar

from bitfleet.common.threads import running_thread
from bitfleet.edge.measure.meters.base import Accuracy, Description, Meter, MeterError, Reading
from bitfleet.edge.system.board import wait_for_idle_clock

T = TypeVar("T")

PLUG_DELAY_S: Final = 4.0
"""Smart plugs average their readings, and show a change up to three seconds late."""
BOARD_DELAY_S: Final = 0.5
"""The time for clocks to rise, and for a short average to follow."""
AVERAGING_INTERVALS: Final = 4
"""An INA3221's average is a low-pass filter (SBOS576, 8.4.1), which shows 98 % of a step after this many intervals."""
COUNTER_HZ: Final = 10.0
"""A processor's counters are exact at any moment, so they can be read faster than their nominal rate."""
FEWEST_READINGS: Final = 5
"""The scatter of fewer readings says nothing about their error."""
ROUGH: Final = 0.15
"""A figure with a larger relative error is called rough."""
USELESS: Final = 0.5
"""With a larger relative error, the modelled figure is at least as good."""
_STANDARD_ERRORS: Final = 3.0
"""Two for 95 %, times √2 because neighbouring intervals share a sample."""
_HALF_WATT_MW: Final = 500.0


def rate_hz(meter: Description) -> float:
    return COUNTER_HZ if meter.accuracy is Accuracy.PACKAGE else meter.rate_hz


def delay_s(meter: Description) -> float:
    """Return the time until a sensor shows a change of load."""
    least_s = PLUG_DELAY_S if meter.accuracy is Accuracy.WALL else BOARD_DELAY_S
    return max(least_s, 1 / rate_hz(meter), AVERAGING_INTERVALS * meter.averaging_s)


def seconds_for(meter: Description, readings: float) -> float:
    """Return how long a load must last to give this many readings. Without a sensor, it need not last."""
    if meter.accuracy is Accuracy.MODEL:
        return 0.0
    return delay_s(meter) + (readings + 1) / rate_hz(meter)


def watch(meter: Meter, work: Callable[[], T], skip_s: float = 0.0) -> tuple[T, tuple[float, ...]]:
    """Do `work`, and return its result with the milliwatts that the meter showed after its delay and `skip_s`."""
    if meter.description.accuracy is Accuracy.MODEL:
        return work(), ()
    readings: list[Reading] = []
    done = threading.Event()

    def follow() -> None:
        due_s = time.monotonic() + max(skip_s, delay_s(meter.description))
        while not done.wait(due_s - time.monotonic()):
            due_s = time.monotonic() + 1 / rate_hz(meter.description)
            with suppress(MeterError):  # the next reading has one more hole
                reading = dated(meter)
                if not done.is_set():
                    readings.append(reading)

    with running_thread("watch", follow, done):
        result = work()
    return result, tuple(_between(readings))


def dated(meter: Meter) -> Reading:
    """Return a reading with its time: the meter's own, or else the middle of the call. Raises MeterError."""
    asked_s = time.monotonic()
    reading = meter.read()
    return reading if reading.at_s else replace(reading, at_s=(asked_s + time.monotonic()) / 2)


def _between(readings: Sequence[Reading]) -> Iterator[float]:
    for before, after in pairwise(readings):
        if before.holes == after.holes and before.at_s < after.at_s:
            yield (after.total_mj - before.total_mj) / (after.at_s - before.at_s)


@dataclass(frozen=True, slots=True)
class Power:
    """A mean power, and half the width of its 95 % interval."""

    mw: float
    error_mw: float = 0.0


def power_of(meter: Description, samples_mw: Sequence[float]) -> Power | None:
    """Return the mean of what `watch` saw, or None if it saw too little."""
    if len(samples_mw) < FEWEST_READINGS:
        return None
    error_mw = _STANDARD_ERRORS * stdev(samples_mw) / sqrt(len(samples_mw))
    if meter.accuracy is Accuracy.WALL and _are_whole_watts(samples_mw):
        error_mw = max(error_mw, _HALF_WATT_MW)
    return Power(fmean(samples_mw), error_mw)


def idle_power(
    meter: Meter, for_s: float, skip_s: float = 0.0, sleep: Callable[[float], None] = time.sleep
) -> Power | None:
    """Wait until the clock has fallen, rest for `for_s`, and return the power after the first `skip_s` of that.

    None if the meter gave too few readings. No other work may run meanwhile.
    """
    if meter.description.accuracy is Accuracy.MODEL:
        return None
    wait_for_idle_clock(sleep)
    _, samples_mw = watch(meter, partial(sleep, for_s), skip_s)
    return power_of(meter.description, samples_mw)


def _are_whole_watts(samples_mw: Sequence[float]) -> bool:
    """Each sample is the mean of two readings."""
    return all(abs(remainder(sample_mw, _HALF_WATT_MW)) < 0.01 for sample_mw in samples_mw)


@dataclass(frozen=True, slots=True)
class Load:
    """The power that work adds to the idle board, and its relative error. `note` says if it is rough or unusable."""

    mw: float
    error: float
    note: str

    @property
    def is_usable(self) -> bool:
        return self.error <= USELESS


def load_of(meter: Description, idle: Power | None, busy: Power | None) -> Load:
    if idle is None or busy is None:
        when = "at work" if busy is None else "at rest"
        return Load(0.0, inf, f"modelled, because meter {meter.name} gave fewer than {FEWEST_READINGS} readings {when}")
    added_mw = busy.mw - idle.mw
    error_mw = hypot(busy.error_mw, idle.error_mw)
    # A stuck meter has no scatter, and differs from itself by rounding.
    error = error_mw / added_mw if added_mw > busy.mw / 1000 else inf
    seen = f"{_watts(idle)} at rest and {_watts(busy)} at work"
    if error > USELESS:
        return Load(added_mw, error, f"modelled, because meter {meter.name} cannot resolve the work: {seen}")
    return Load(added_mw, error, f"rough, ±{error:.0%}: meter {meter.name} showed {seen}" if error > ROUGH else "")


def _watts(power: Power) -> str:
    return f"{power.mw / 1000:.2f} ± {power.error_mw / 1000:.2f} W"
