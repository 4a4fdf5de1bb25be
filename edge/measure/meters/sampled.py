"""Meters made from sensors: a thread reads the sensor, and a tally adds up the values.

Power samples are integrated with the trapezoid rule, and counters are differenced. An impossible value is never added
and counts as a hole (a gap in the measurement).
"""

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, Generic, Protocol, Self, TypeVar

from bitfleet.edge.measure.meters.base import Description, MeterError, Passive, Reading

Said_contra = TypeVar("Said_contra", contravariant=True)

MAX_GAP_PERIODS: Final = 5.0
"""Shorter gaps are interpolated linearly. Longer gaps are holes."""
COUNTER_STEP_S: Final = 0.002
"""Counters update about once a millisecond, so two readings may include one more update than their times suggest."""
STILL_STEPS: Final = 50
"""A running chip uses energy, so a counter that misses this many updates is broken, as in virtual machines."""
_UJ_PER_MJ: Final = 1000.0
Said_co = TypeVar("Said_co", covariant=True)
Said = TypeVar("Said")
RETRY_S: Final = 1.0
"""The minimum delay before retrying a failed sensor, because opening it may cost more than reading it."""
PAUSE_SHARE: Final = 0.1
"""The pause between samples, as a share of the time since the total was last read. Long spans need no fast samples."""
LONGEST_PAUSE_S: Final = 30.0
"""The pause of a meter that nobody reads. Energy counters take longer than this to wrap."""


class Tally(Protocol[Said_contra]):
    """A growing total of millijoules, with the number of interruptions."""

    total_mj: float
    holes: int

    def add(self, at_s: float, said: Said_contra) -> None:
        """Add a value, read at `at_s` on a monotonic clock.

        Raises MeterError for an impossible value, which adds nothing and interrupts the total.
        """
        ...

    def interrupt(self) -> None:
        """Mark the time until the next value as unmeasured."""
        ...


class Trapezoid:
    """Energy from samples of power: E = Σ (p₁ + p₂)/2 · (t₂ − t₁).

    A sample counts if it is above 0 and at most `max_mw`. Gaps longer than `max_gap_s` are holes.
    """

    def __init__(self, name: str, max_mw: float, max_gap_s: float) -> None:
        self.total_mj = 0.0
        self.holes = 0
        self._name = name
        self._max_mw = max_mw
        self._max_gap_s = max_gap_s
        self._last: tuple[float, float] | None = None

    def add(self, at_s: float, said: float) -> None:
        if not 0.0 < said <= self._max_mw:  # also false for NaN
            self.interrupt()
            raise MeterError(
                f"meter {self._name}: {said:g} mW, expected more than 0 and at most {self._max_mw:g} mW of a device"
                " that is running"
            )
        if self._last is not None:
            last_s, last_mw = self._last
            if 0.0 <= at_s - last_s <= self._max_gap_s:
                self.total_mj += (last_mw + said) / 2 * (at_s - last_s)
            else:
                self.holes += 1
        self._last = at_s, said

    def interrupt(self) -> None:
        if self._last is not None:
            self.holes += 1
            self._last = None


class Differences:
    """Energy from counters that wrap: E = Σ (n₂ − n₁), plus the counter's range, in `ranges_uj`, after a wrap.

    A decrease counts as a wrap if the implied power is at most `max_mw`. Otherwise the counter was reset, which is a
    hole. A gap long enough for a counter to wrap more than once is also a hole. The counters are updated at least
    every `step_s`.
    """

    def __init__(self, name: str, max_mw: float, ranges_uj: tuple[int, ...], step_s: float = COUNTER_STEP_S) -> None:
        self.total_mj = 0.0
        self.holes = 0
        self._name = name
        self._max_mw = max_mw
        self._ranges_uj = ranges_uj
        self._step_s = step_s
        self._last: tuple[float, tuple[int, ...]] | None = None
        self._moved: tuple[float, tuple[int, ...]] | None = None

    def add(self, at_s: float, said: tuple[int, ...]) -> None:
        self._check(at_s, said)
        if self._last is not None:
            spent_mj = self._between(*self._last, at_s, said)
            if spent_mj is None:
                self.holes += 1
            else:
                self.total_mj += spent_mj
        self._last = at_s, said

    def interrupt(self) -> None:
        if self._last is not None:
            self.holes += 1
            self._last = None

    def _check(self, at_s: float, counts_uj: tuple[int, ...]) -> None:
        """Raise MeterError for values out of range, or if none has changed for too long."""
        for count_uj, range_uj in zip(counts_uj, self._ranges_uj, strict=True):
            if not 0 <= count_uj <= range_uj:
                self.interrupt()
                raise MeterError(f"meter {self._name}: counter at {count_uj} µJ, expected 0 to {range_uj}")
        if self._moved is None or self._moved[1] != counts_uj:
            self._moved = at_s, counts_uj
        elif (still_s := at_s - self._moved[0]) > STILL_STEPS * self._step_s:
            self.interrupt()
            raise MeterError(
                f"meter {self._name}: still at {sum(counts_uj)} µJ after {still_s:.3g} s, expected a counter that moves"
            )

    def _between(
        self, before_s: float, before_uj: tuple[int, ...], at_s: float, counts_uj: tuple[int, ...]
    ) -> float | None:
        """Millijoules between two readings, None if they are not known."""
        most_mj = self._max_mw * (at_s - before_s + self._step_s)
        spent_mj = 0.0
        for before, now, range_uj in zip(before_uj, counts_uj, self._ranges_uj, strict=True):
            one_mj = (now - before + (range_uj if now < before else 0)) / _UJ_PER_MJ
            if one_mj > most_mj or most_mj >= range_uj / _UJ_PER_MJ:
                return None
            spent_mj += one_mj
        return spent_mj


class Sensor(Protocol[Said_co]):
    """A sensor that returns milliwatts as a float, or energy counters in microjoules.

    The sensor is opened before the first reading and after each failure. `open` must therefore refresh anything that
    may have changed, such as a sysfs device number or a register that lost power.
    """

    @property
    def description(self) -> Description:
        """The description of the resulting meter. `rate_hz` is the sampling rate."""
        ...

    @property
    def max_mw(self) -> float:
        """The highest power that is possible for the board, its supply and the sensor."""
        ...

    def open(self) -> None:
        """Raises MeterError, OSError or ValueError if the sensor is missing or not what was expected."""
        ...

    def read(self) -> Said_co:
        """Return the current value within two seconds. Raises MeterError, OSError or ValueError."""
        ...

    def close(self) -> None:
        """Does nothing if it is not open, and never raises."""
        ...


class SampledMeter(Passive, Generic[Said]):
    """Reads `sensor` at each `read`, then at its rate, and less and less often until the next `read`.

    Both ends of a span are therefore samples, and an idle agent hardly wakes up for its meter. A failure or an
    impossible value leaves a hole until the sensor responds again.
    """

    def __init__(
        self, sensor: Sensor[Said], tally: Tally[Said], *, monotonic: Callable[[], float] = time.monotonic
    ) -> None:
        self.description = sensor.description
        self._sensor = sensor
        self._tally = tally
        self._monotonic = monotonic
        self._open = self._failing = False
        self._is_stopped = False
        self._changed = threading.Condition()
        self._sampled_s = 0.0
        self._read_s = 0.0
        self._due_s = 0.0
        self._thread = threading.Thread(target=self._run, name=f"meter {self.description.name}", daemon=True)

    def __enter__(self) -> Self:
        """Open the sensor and start to read it. Raises MeterError if it does not respond."""
        self.read()
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._changed:
            self._is_stopped = True
            self._changed.notify()
        self._thread.join()
        self._close()

    def read(self) -> Reading:
        with self._changed:
            self._read_s = time.monotonic()
            # More than a period, so that a reader at the sensor's rate takes all samples.
            self._due_s = self._read_s + 1.5 / self.description.rate_hz
            self._changed.notify()
            self._ask()
            return Reading(self._tally.total_mj, self._tally.holes, self._sampled_s)

    def _run(self) -> None:
        with self._changed:
            while not self._is_stopped:
                if (left_s := self._due_s - time.monotonic()) > 0:
                    self._changed.wait(left_s)
                    continue
                with suppress(MeterError):
                    self._ask()
                self._due_s = time.monotonic() + self._pause_s(time.monotonic() - self._read_s)

    def _pause_s(self, unread_s: float) -> float:
        shortest_s = max(1 / self.description.rate_hz, RETRY_S if self._failing else 0.0)
        return max(shortest_s, min(PAUSE_SHARE * unread_s, LONGEST_PAUSE_S))

    def _ask(self) -> None:
        """Read the sensor once, timestamped at the midpoint of the call."""
        try:
            if not self._open:
                self._sensor.open()
                self._open = True
            asked_s = self._monotonic()
            said = self._sensor.read()
            self._sampled_s = (asked_s + self._monotonic()) / 2
            self._tally.add(self._sampled_s, said)
        except Exception as error:  # a driver's library may raise anything
            self._failing = True
            self._tally.interrupt()
            self._close()
            if isinstance(error, MeterError):
                raise
            raise MeterError(f"meter {self.description.name}: {str(error) or type(error).__name__}") from error
        self._failing = False

    def _close(self) -> None:
        self._open = False
        self._sensor.close()


class PowerMeter(SampledMeter[float]):
    """A meter of a sensor that returns milliwatts."""

    def __init__(self, sensor: Sensor[float], *, monotonic: Callable[[], float] = time.monotonic) -> None:
        what = sensor.description
        tally = Trapezoid(what.name, sensor.max_mw, LONGEST_PAUSE_S + MAX_GAP_PERIODS / what.rate_hz)
        super().__init__(sensor, tally, monotonic=monotonic)
        self.sensor = sensor
