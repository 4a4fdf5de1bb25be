"""A view of a meter for work that shares the board with other work."""

import threading
from dataclasses import replace

from bitfleet.edge.measure.meters.base import Meter, MeterError, ModelledMeter, Passive, Reading
from bitfleet.protocol.wire.messages import EnergySource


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
