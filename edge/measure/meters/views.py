"""Views of a meter that leave out the board's idle power or other work, so that a span measures only its own work."""

import threading
import time
from dataclasses import replace
from math import inf
from typing import Final

from bitfleet.edge.measure.meters.base import Accuracy, Meter, MeterError, ModelledMeter, Passive, Reading
from bitfleet.edge.measure.meters.power import Power, dated, delay_s, idle_power
from bitfleet.protocol.wire.messages import EnergySource

FRESH_S: Final = 600.0
"""How long measurements share one reading of the idle power."""
DELAYS: Final = 10
"""A span must last this many of the meter's delays, so that the meter misses at most a tenth of the work."""


class AboveIdle(Passive):
    """Subtracts the idle power that `idle` last saw from the meter `whole`. Until then, spans are modelled."""

    def __init__(self, whole: Meter) -> None:
        self.whole = whole
        self.description = whole.description
        self._idle: Power | None = None
        self._rested_s = -inf
        self._lock = threading.Lock()
        self._last_s = 0.0
        self._idle_mj = 0.0

    def idle(self, for_s: float) -> Power | None:
        """Return the idle power, after a rest of `for_s` unless it is fresh. No other work may run meanwhile."""
        if time.monotonic() - self._rested_s > FRESH_S:
            seen = idle_power(self.whole, for_s)
            if seen is not None:
                self._idle = seen
                self._rested_s = time.monotonic()
        return self._idle

    def read(self) -> Reading:
        if self.description.accuracy is Accuracy.MODEL:
            return self.whole.read()
        with self._lock:
            now = dated(self.whole)
            shortest_s = inf
            if self._idle is not None:
                self._idle_mj += self._idle.mw * (now.at_s - (self._last_s or now.at_s))
                shortest_s = DELAYS * delay_s(self.description)
            self._last_s = now.at_s
            added_mj = self.description.coverage.board_mj(now.total_mj - self._idle_mj, 0.0)
            return replace(now, total_mj=added_mj, shortest_span_s=shortest_s)

    def note_work(self, modelled_mj: float) -> None:
        self.whole.note_work(modelled_mj)


class PausableMeter(Passive):
    """Leaves out the energy that `meter` measures during pauses. Thread-safe.

    A model counts only the work that it is told about, so it needs no pauses, but a total of its own.
    """

    def __init__(self, meter: Meter) -> None:
        self.description = meter.description
        self._is_measured = meter.description.source is EnergySource.MEASURED
        self._meter = meter if self._is_measured else ModelledMeter()
        self._lock = threading.Lock()
        self._is_paused = False
        self._at_pause: Reading | None = None
        self._left_out_mj = 0.0

    def set_paused(self, *, paused: bool) -> None:
        if paused == self._is_paused or not self._is_measured:
            return
        with self._lock:
            try:
                now = self._meter.read()
            except MeterError:  # the next reading has one more hole
                now = None
            self._left_out_mj += self._in_pause_mj(now)
            self._is_paused = paused
            self._at_pause = now if paused else None

    def read(self) -> Reading:
        with self._lock:
            now = self._meter.read()
            return replace(now, total_mj=now.total_mj - self._left_out_mj - self._in_pause_mj(now))

    def note_work(self, modelled_mj: float) -> None:
        self._meter.note_work(modelled_mj)

    def _in_pause_mj(self, now: Reading | None) -> float:
        if now is None or self._at_pause is None:
            return 0.0
        return now.total_mj - self._at_pause.total_mj
