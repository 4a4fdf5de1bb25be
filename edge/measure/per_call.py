"""Latency and energy per call, computed from the windows that follow the warm-up.

Net energy is what the work added to the idle draw, by the rule of `edge.measure.meters.power`. Gross energy is
everything drawn from the supply.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import hypot
from statistics import fmean
from typing import Final

import numpy as np

from bitfleet.edge.measure.meters.base import Accuracy, Description
from bitfleet.edge.measure.meters.power import Power, load_of, power_of, seconds_for
from bitfleet.edge.measure.plain import ADDED_LATER
from bitfleet.edge.measure.subject import Subject
from bitfleet.edge.system.board import processor, work_mj
from bitfleet.edge.system.stopwatch import MS_PER_S, NS_PER_MS, Calls
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.wire.messages import EnergySource

STEADY: Final = 0.02
"""Warm-up ends when the medians of the last pieces are within 2 % of each other."""
PIECES: Final = 5
MIN_SAMPLES_OF_P99: Final = 1000
"""With fewer samples, the 99th percentile would depend on fewer than ten calls, so it is omitted."""
MIN_READINGS: Final = 50
"""The readings that a measurement takes of each subject, and of the idle board. They reduce noise to a seventh."""
MAX_IDLE_SHIFT: Final = 0.05
"""If idle power changes by more than this during a run, something else was running."""


@dataclass(frozen=True, slots=True)
class WarmUp:
    """The warm-up before the first window, and whether the median was steady at its end."""

    calls: int
    seconds: float
    steady: bool


@dataclass(frozen=True, slots=True)
class Latency:
    """Percentiles of a call's elapsed time, and its median, least and mean CPU time. `p99_ms` needs 1000 samples."""

    samples: int
    p50_ms: float
    p90_ms: float
    p99_ms: float | None
    max_ms: float
    cpu_p50_ms: float
    cpu_min_ms: float | None = field(default=None, metadata=ADDED_LATER)
    cpu_mean_ms: float | None = field(default=None, metadata=ADDED_LATER)

    @property
    def processor_ms(self) -> float:
        """The time that energy follows. Measurements of earlier releases have no mean."""
        return self.cpu_mean_ms or self.cpu_p50_ms

    @property
    def modelled_mj(self) -> float:
        """The estimated energy of a call, used if no meter could resolve it."""
        return work_mj(self.processor_ms / MS_PER_S)


def warm_up(subject: Subject, piece_s: float, cap_s: float) -> WarmUp:
    """Run pieces until the last `PIECES` medians are within `STEADY`, or `cap_s` have passed, as on a busy machine."""
    medians_ms: deque[float] = deque(maxlen=PIECES)
    calls = 0
    seconds = 0.0
    while seconds < cap_s:
        piece = subject.run(piece_s, 3)
        medians_ms.append(piece.p50_ms)
        calls = calls + len(piece)
        seconds = seconds + piece.window_s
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
        cpu_min_ms=float(cpu_ms.min()),
        cpu_mean_ms=float(cpu_ms.mean()),
    )


@dataclass(frozen=True, slots=True)
class Baseline:
    """Idle power in milliwatts, or None if the meter failed. `error_mw` follows from the scatter of its readings."""

    before_mw: float | None
    after_mw: float | None
    note: str
    error_mw: float = field(default=0.0, metadata=ADDED_LATER)

    @property
    def power(self) -> Power | None:
        """The mean of the ends that are known. Half of their difference adds to its error."""
        known_mw = [mw for mw in (self.before_mw, self.after_mw) if mw is not None]
        if not known_mw:
            return None
        return Power(fmean(known_mw), hypot(self.error_mw, (max(known_mw) - min(known_mw)) / 2))

    @property
    def idle_mw(self) -> float | None:
        return None if self.power is None else self.power.mw


@dataclass(frozen=True, slots=True)
class WindowEnergy:
    """A window's energy, call count and length, and the meter's readings. Without readings, the energy is modelled."""

    gross_mj: float
    source: EnergySource
    calls: int
    wall_s: float
    samples_mw: tuple[float, ...] = ()


@dataclass(frozen=True, slots=True)
class CallEnergy:
    """Energy per call in millijoules, and the range of net energy over windows. `error` is relative, if measured."""

    source: EnergySource
    gross_mj: float | None
    net_mj: float | None
    low_mj: float | None
    high_mj: float | None
    note: str
    error: float | None = field(default=None, metadata=ADDED_LATER)
    board_mj: float | None = field(default=None, metadata=ADDED_LATER)
    """A measured `net_mj`, converted from what the meter covers to the whole board."""
    gpu_mj: float | None = field(default=None, metadata=ADDED_LATER)
    """The measured part of a modelled `net_mj`, if a meter saw only the GPU."""

    @property
    def planned_mj(self) -> float | None:
        """What a budget pays for a call."""
        return self.board_mj or self.net_mj


def baseline_of(before_mw: float | None, after_mw: float | None, error_mw: float = 0.0) -> Baseline:
    """The baseline, with a note if idle power is missing at one end, or differs too much between them."""
    note = ""
    if before_mw is None or after_mw is None:
        note = "idle power is not known at both ends: the meter or the run was interrupted"
    elif abs(after_mw - before_mw) > MAX_IDLE_SHIFT * max(before_mw, after_mw):
        note = f"idle power {before_mw:.0f} mW before and {after_mw:.0f} mW after: expected within {MAX_IDLE_SHIFT:.0%}"
    return Baseline(before_mw, after_mw, note, error_mw)


def energy_of(
    windows: Sequence[WindowEnergy],
    modelled_mj: float,
    meter: Description,
    baseline: Baseline | None,
    idle_w: float = 0.0,
) -> CallEnergy:
    """Energy of one call, from at least one window. It is modelled if the meter cannot resolve it."""
    idle_w = idle_w or idle_watts(processor())
    if meter.accuracy is Accuracy.MODEL:
        return _modelled(windows, modelled_mj, idle_w, "")
    seen = [window for window in windows if window.samples_mw]
    idle = None if baseline is None else baseline.power
    busy = power_of(meter, [mw for window in seen for mw in window.samples_mw])
    load = load_of(meter, idle, busy)
    if idle is None or busy is None or not load.is_usable:
        needed_s = seconds_for(meter, MIN_READINGS / len(windows))
        is_short = busy is None and windows[0].wall_s < needed_s
        return _modelled(
            windows, modelled_mj, idle_w, load.note + (f"; use --seconds {needed_s:.3g}" if is_short else "")
        )
    each_mj = [(window.gross_mj - idle.mw * window.wall_s) / window.calls for window in seen]
    net_mj = fmean(each_mj)
    gross_mj = fmean(window.gross_mj / window.calls for window in seen)
    board_mj = meter.coverage.board_mj(net_mj, 0.0)
    return CallEnergy(
        EnergySource.MEASURED, gross_mj, net_mj, min(each_mj), max(each_mj), load.note, load.error, board_mj
    )


def gpu_energy_of(
    windows: Sequence[WindowEnergy],
    modelled_mj: float,
    meter: Description,
    baseline: Baseline | None,
    idle_w: float = 0.0,
) -> CallEnergy:
    """Energy of one call that uses both the GPU and the processor. The model covers only the processor."""
    seen = energy_of(windows, modelled_mj, meter, baseline, idle_w)
    unknown = CallEnergy(
        EnergySource.MODELLED, None, None, None, None, "energy is unknown, because no meter sees the GPU"
    )
    if not meter.covers_gpu and meter.accuracy is not Accuracy.GPU:
        return unknown
    if seen.source is EnergySource.MODELLED:
        return replace(unknown, note=seen.note.replace("modelled", "energy is unknown", 1))
    if meter.covers_gpu:
        return seen
    return _sum(seen, _modelled(windows, modelled_mj, idle_w or idle_watts(processor()), ""))


def _sum(gpu: CallEnergy, rest: CallEnergy) -> CallEnergy:
    """Add the modelled rest of the machine to the measured GPU. Such a sum counts as modelled."""
    names = ("gross_mj", "net_mj", "low_mj", "high_mj")
    sums_mj = {name: getattr(gpu, name) + getattr(rest, name) for name in names}
    parts = f"{gpu.net_mj:.4g} mJ measured on the GPU, and {rest.net_mj:.4g} mJ modelled for the processor"
    note = f"{parts}; {gpu.note}" if gpu.note else parts
    return replace(rest, **sums_mj, note=note, gpu_mj=gpu.net_mj)


def _modelled(windows: Sequence[WindowEnergy], net_mj: float, idle_w: float, note: str) -> CallEnergy:
    call_ms = MS_PER_S * fmean(window.wall_s / window.calls for window in windows)
    return CallEnergy(EnergySource.MODELLED, net_mj + idle_w * call_ms, net_mj, net_mj, net_mj, note)
