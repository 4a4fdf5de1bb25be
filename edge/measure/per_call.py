"""Latency and energy per call, computed from the windows that follow the warm-up.

A sensor sampled ten times a second cannot resolve a single inference, so energy is measured over windows with enough
readings. Gross energy is everything drawn from the supply. Net energy is what the work added to the idle draw.
"""

import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median
from typing import Final

import numpy as np

from edge.machine.board import work_mj
from edge.machine.stopwatch import MS_PER_S, NS_PER_MS, Calls
from edge.measure.subject import Subject
from edge.meters.base import Accuracy, Description, Meter, Span
from protocol.wire.messages import EnergySource

STEADY: Final = 0.02
"""Warm-up ends when the medians of the last pieces are within 2 % of each other."""
PIECES: Final = 5
MIN_SAMPLES_OF_P99: Final = 1000
"""With fewer samples, the 99th percentile would depend on fewer than ten calls, so it is omitted."""
MIN_READINGS: Final = 100
"""The minimum number of meter readings per window. Each edge then contributes an error of at most 1 %."""
MAX_IDLE_SHIFT: Final = 0.05
"""If idle power changes by more than this during a run, something else was running and net energy is unknown."""


@dataclass(frozen=True, slots=True)
class WarmUp:
    """The warm-up before the first window, and whether the median was steady at its end."""

    calls: int
    seconds: float
    steady: bool


@dataclass(frozen=True, slots=True)
class Latency:
    """Percentiles of a call's elapsed time, and its median CPU time. `p99_ms` is None below 1000 samples."""

    samples: int
    p50_ms: float
    p90_ms: float
    p99_ms: float | None
    max_ms: float
    cpu_p50_ms: float

    @property
    def modelled_mj(self) -> float:
        """The estimated energy of a call, used if no meter could resolve it."""
        return work_mj(self.cpu_p50_ms / MS_PER_S)


def warm_up(subject: Subject, piece_s: float, cap_s: float) -> WarmUp:
    """Run pieces until the last `PIECES` medians are within `STEADY`, or `cap_s` have passed, as on a busy machine."""
    medians_ms: deque[float] = deque(maxlen=PIECES)
    calls, seconds = 0, 0.0
    while seconds < cap_s:
        piece = subject.run(piece_s, 3)
        medians_ms.append(piece.p50_ms)
        calls, seconds = calls + len(piece), seconds + piece.window_s
        if len(medians_ms) == PIECES and max(medians_ms) <= (1 + STEADY) * min(medians_ms):
            return WarmUp(calls, seconds, steady=True)
    return WarmUp(calls, seconds, steady=False)


def latency_of(windows: Sequence[Calls]) -> Latency:
    """Percentiles over every call of all `windows`, of which there is at least one."""
    wall_ms = np.concatenate([window.wall_ns for window in windows]) / NS_PER_MS
    cpu_ms = np.concatenate([window.cpu_ns for window in windows]) / NS_PER_MS
    p50, p90, p99 = (float(value) for value in np.percentile(wall_ms, (50, 90, 99)))
    return Latency(
        samples=len(wall_ms),
        p50_ms=p50,
        p90_ms=p90,
        p99_ms=p99 if len(wall_ms) >= MIN_SAMPLES_OF_P99 else None,
        max_ms=float(wall_ms.max()),
        cpu_p50_ms=float(np.median(cpu_ms)),
    )


@dataclass(frozen=True, slots=True)
class Baseline:
    """Idle power in milliwatts, or None if the meter failed. `note` explains why a baseline is unusable."""

    before_mw: float | None
    after_mw: float | None
    note: str

    @property
    def idle_mw(self) -> float | None:
        """The mean of both, None if it cannot be used."""
        if self.note or self.before_mw is None or self.after_mw is None:
            return None
        return (self.before_mw + self.after_mw) / 2


@dataclass(frozen=True, slots=True)
class WindowEnergy:
    """A window's energy, call count and length. The energy comes from `protocol.costs.energy` if the meter failed."""

    gross_mj: float
    source: EnergySource
    calls: int
    wall_s: float


@dataclass(frozen=True, slots=True)
class CallEnergy:
    """Energy per call in millijoules: medians over windows, and the range of net energy (gross if net is unknown)."""

    source: EnergySource
    gross_mj: float | None
    net_mj: float | None
    low_mj: float | None
    high_mj: float | None
    note: str


def idle_power_mw(meter: Meter, for_s: float, sleep: Callable[[float], None] = time.sleep) -> float | None:
    """Mean power of the idle device, None if the meter was interrupted."""
    span, began_s = Span(meter), time.perf_counter()
    sleep(for_s)
    energy = span.end(0.0)
    return None if energy.note else energy.mj / (time.perf_counter() - began_s)


def baseline_of(before_mw: float | None, after_mw: float | None) -> Baseline:
    """The baseline, with a note if idle power differs too much between before and after."""
    if before_mw is None or after_mw is None:
        return Baseline(before_mw, after_mw, "idle power is not known at both ends: the meter was interrupted")
    shift = abs(after_mw - before_mw) / max(before_mw, after_mw, 1e-9)
    if shift > MAX_IDLE_SHIFT:
        note = f"idle power {before_mw:.0f} mW before and {after_mw:.0f} mW after: expected within {MAX_IDLE_SHIFT:.0%}"
        return Baseline(before_mw, after_mw, note)
    return Baseline(before_mw, after_mw, "")


def energy_of(
    windows: Sequence[WindowEnergy], modelled_mj: float, meter: Description, baseline: Baseline | None
) -> CallEnergy:
    """Energy of one call, from at least one window. There is no baseline for a modelled meter."""
    seen = [window for window in windows if window.source is EnergySource.MEASURED]
    if meter.accuracy is Accuracy.MODEL or not seen:
        interrupted = "" if meter.accuracy is Accuracy.MODEL else f"meter {meter.name} was interrupted in every window"
        return CallEnergy(EnergySource.MODELLED, modelled_mj, modelled_mj, modelled_mj, modelled_mj, interrupted)
    shortest_s = min(window.wall_s for window in seen)
    if shortest_s * meter.rate_hz < MIN_READINGS:
        enough = f"--seconds {MIN_READINGS / meter.rate_hz:.3g} gives" if meter.rate_hz else "it never gives"
        note = (
            f"not resolvable: a window of {shortest_s:.1f} s holds {shortest_s * meter.rate_hz:.0f} readings of"
            f" {meter.name}; expected {MIN_READINGS}, which {enough}"
        )
        return CallEnergy(EnergySource.MEASURED, None, None, None, None, note)
    gross_mj = [window.gross_mj / window.calls for window in seen]
    idle_mw = baseline.idle_mw if baseline is not None else None
    note = baseline.note if baseline is not None else "idle power was not measured"
    if idle_mw is None:
        return CallEnergy(EnergySource.MEASURED, median(gross_mj), None, min(gross_mj), max(gross_mj), note)
    net_mj = [(window.gross_mj - idle_mw * window.wall_s) / window.calls for window in seen]
    return CallEnergy(EnergySource.MEASURED, median(gross_mj), median(net_mj), min(net_mj), max(net_mj), "")
