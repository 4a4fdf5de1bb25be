"""Tracks the energy that a device uses between updates, for the aggregator's ledger.

A meter measures the total. Whatever is not training or inference counts as idle: waiting, the radio and other programs
on the board. Idle energy is unknown if there is no meter or the meter was interrupted.
"""

import threading
from collections.abc import Callable
from dataclasses import dataclass

from bitfleet.edge.measure.meters.base import Energy, Meter, MeterError, Reading
from bitfleet.protocol.wire.messages import Cost, EnergySource, Purpose, Spent


@dataclass(frozen=True, slots=True)
class Counts:
    """Pictures classified and bytes downloaded since the agent started."""

    inferred: int
    fetched_bytes: int


@dataclass(frozen=True, slots=True)
class EnergyUse:
    """Bytes downloaded and energy used since the last update, excluding the training of this update."""

    fetched_bytes: int
    spent: tuple[Spent, ...]


@dataclass(frozen=True, slots=True)
class _Snapshot:
    """Counters at one moment; the meter's reading is None if it failed."""

    reading: Reading | None
    counts: Counts


class EnergyLedger:
    """Tracks energy and bytes between updates. `cost` returns the current model's inference cost, or None."""

    def __init__(self, meter: Meter, counts: Callable[[], Counts], cost: Callable[[], Cost | None]) -> None:
        self._meter = meter
        self._counts = counts
        self._cost = cost
        self._trained: list[Energy] = []
        self._reported: list[Energy] = []
        self._is_deferred = False
        self._lock = threading.Lock()  # two workers make updates
        self._mark = self._now()

    def defer(self) -> None:
        """Report nothing until training in the background has ended, because its energy would count as idle."""
        self._is_deferred = True

    def resume(self) -> None:
        self._is_deferred = False

    def note(self, training: Energy) -> None:
        """Record the energy of a training run, whether or not it produced an update."""
        with self._lock:
            self._trained.append(training)

    def take(self, own: Energy, *, is_background: bool = False) -> EnergyUse:
        """Return the usage since the last call, excluding `own`, the training energy of the current update."""
        with self._lock:
            self._reported.append(own)
            if self._is_deferred and not is_background:
                return EnergyUse(0, ())
            return self._take()

    def _take(self) -> EnergyUse:
        before = self._mark
        self._mark = self._now()
        trained = self._trained
        self._trained = []
        wasted = [energy for energy in trained if not any(energy is each for each in self._reported)]
        self._reported = []
        inference = self._inference(before)
        entries = [_sum(Purpose.TRAINING, wasted), inference, self._idle(before, trained, inference)]
        spent = tuple(entry for entry in entries if entry is not None and entry.energy_mj > 0)
        return EnergyUse(self._mark.counts.fetched_bytes - before.counts.fetched_bytes, spent)

    def _inference(self, before: _Snapshot) -> Spent | None:
        cost = self._cost()
        count = self._mark.counts.inferred - before.counts.inferred
        return Spent(Purpose.INFERENCE, count * cost.energy_mj, cost.source) if cost is not None and count else None

    def _idle(self, before: _Snapshot, trained: list[Energy], inference: Spent | None) -> Spent | None:
        """Return the total minus training and inference, if all three were measured."""
        sources = [energy.source for energy in trained] + ([inference.source] if inference else [])
        start = before.reading
        end = self._mark.reading
        is_measured = self._meter.description.source is EnergySource.MEASURED and EnergySource.MODELLED not in sources
        if not is_measured or start is None or end is None or start.holes != end.holes:
            return None
        known_mj = sum(energy.mj for energy in trained) + (inference.energy_mj if inference else 0.0)
        return Spent(Purpose.IDLE, max(0.0, end.total_mj - start.total_mj - known_mj), EnergySource.MEASURED)

    def _now(self) -> _Snapshot:
        try:
            return _Snapshot(self._meter.read(), self._counts())
        except MeterError:
            return _Snapshot(None, self._counts())


def _sum(purpose: Purpose, energies: list[Energy]) -> Spent | None:
    """Add up energies. The sum counts as modelled if any part is."""
    modelled = any(energy.source is EnergySource.MODELLED for energy in energies)
    source = EnergySource.MODELLED if modelled else EnergySource.MEASURED
    return Spent(purpose, sum(energy.mj for energy in energies), source) if energies else None
