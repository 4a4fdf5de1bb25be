"""A quick measurement of one picture, for the agent and the Python API, and whether other programs disturbed it.

`run` is more thorough.
"""

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle
from statistics import median
from typing import Final

from bitfleet.edge.inference.session import Pictures
from bitfleet.edge.measure.meters.base import Accuracy, Meter
from bitfleet.edge.measure.meters.power import load_of, power_of, seconds_for, watch
from bitfleet.edge.measure.meters.views import AboveIdle
from bitfleet.edge.measure.pictures import batches_of
from bitfleet.edge.system.board import processor, wait_for_idle_clock, work_mj
from bitfleet.edge.system.cores import allowed_cores, quota_cores
from bitfleet.edge.system.stopwatch import MS_PER_S, Calls, repeat
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.messages import Cost, EnergySource

# --- Timings that had to wait for a core ---

MUCH_WAITING: Final = 0.1
"""The share of waiting above which a timing is disturbed. Interrupts on an idle machine take far less."""
PROBE_S: Final = 0.3
"""Three periods of a control group's quota."""


def is_disturbed(waited: float) -> bool:
    return waited > MUCH_WAITING


def cpu_limit() -> str:
    """Describe the quota and the pinning of this process. Empty if it may use the whole processor."""
    cores = os.cpu_count() or 1
    limits = []
    if (quota := quota_cores()) < cores:
        limits.append(f"a CPU quota of {quota:.0%} of a core")
    if (allowed := allowed_cores()) < cores:
        limits.append(f"pinning to {allowed} of {cores} cores")
    return " and ".join(limits)


def disturbance(waited: float, limit: str | None = None) -> str:
    """Explain a share of waiting, under the `cpu_limit` of now or of that time. Empty if it is harmless."""
    if not is_disturbed(waited):
        return ""
    limit = cpu_limit() if limit is None else limit
    cause = f"{limit}, or other programs" if limit else "other programs"
    return f"{waited:.0%} of the time was spent waiting for a core, because of {cause}"


def present_disturbance() -> str:
    """Keep a core busy for a moment, and return the `disturbance` of that."""
    return disturbance(repeat(lambda: sum(range(50_000)), PROBE_S, 1).waited)


# --- The measurement ---

CALLS_AFTER_PAUSE: Final = 3
WARM_UP_RUNS: Final = 5
RUNS: Final = 50
PATIENCE_S: Final = 3.0
"""Stops early on a slow board with a wide network, where latency varies relatively little."""
MIN_RUNS: Final = 5
QUICK_READINGS: Final = 15
SHORTEST_S: Final = 2.0
"""The least time for which a meter watches the rest, and the work."""
LONGEST_S: Final = 12.0
"""The most, because a device pays for it from its budget. A smart plug gives seven readings in this time."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class PictureCost:
    """The time of one picture, and its energy above idle and in total. `note` says if a meter did not resolve it.

    If there is a `disturbance`, the time is the mean processor time of a call, which leaves out the waiting.
    """

    latency_ms: float
    energy_mj: float
    total_mj: float
    source: EnergySource
    note: str = ""
    disturbance: str = ""

    def of(self, precision: str) -> Cost:
        return Cost(precision, self.latency_ms, self.energy_mj, self.source)


def _calls(call: Callable[[], object]) -> Calls:
    for _ in range(WARM_UP_RUNS):
        call()
    return repeat(call, PATIENCE_S, MIN_RUNS, threads=0, at_most=RUNS)


def log_remarks(what: str, cost: PictureCost) -> None:
    if cost.disturbance:
        log.info("the timing of %s is provisional: %s", what, cost.disturbance)
    if cost.note:
        log.warning("the energy of %s is %s", what, cost.note)


def measure_pictures(
    infer: Callable[[Pictures], Float32], pictures_NCHW: Pictures, meter: Meter, *, after_pause: bool = False
) -> PictureCost:
    """Measure `infer` on one of the pictures at a time."""
    singles = cycle(batches_of(pictures_NCHW, 1))

    def call() -> None:
        infer(next(singles))

    board = read_idle_power(meter)
    calls = _calls(call)
    cost = cost_of_calls(partial(repeat, call), calls, board, disturbance(calls.waited))
    paused_ms = time_after_pause(partial(repeat, call, threads=0)) if after_pause else 0.0
    return replace(cost, latency_ms=max(cost.latency_ms, paused_ms))


def time_after_pause(run: Callable[[float, int], Calls], *, is_on_cpu: bool = True) -> float:
    """Return the median ms of single calls of `run(seconds, least calls)`, without any waiting for a core.

    An occasional inference finds the clock low and the caches cold.
    """
    times_ms = []
    for _ in range(CALLS_AFTER_PAUSE):
        wait_for_idle_clock()
        call = run(0, 1)
        times_ms.append(min(call.p50_ms, call.cpu_p50_ms) if is_on_cpu else call.p50_ms)
    return median(times_ms)


def cost_of_calls(run: Callable[[float, int], Calls], calls: Calls, meter: Meter, why_disturbed: str) -> PictureCost:
    latency_ms = calls.p50_ms
    if why_disturbed:
        latency_ms = min(latency_ms, calls.cpu_mean_ms)  # several threads may need less than their processor time
    return replace(with_energy(run, latency_ms, calls.cpu_mean_ms, meter), disturbance=why_disturbed)


def read_idle_power(meter: Meter) -> AboveIdle:
    """Read the idle power now, unless it is fresh. After a load, a board keeps its top clock and draws more."""
    board = _above_idle(meter)
    if meter.description.accuracy is not Accuracy.MODEL:
        board.idle(_watch_s(meter))
    return board


def _above_idle(meter: Meter) -> AboveIdle:
    return meter if isinstance(meter, AboveIdle) else AboveIdle(meter)


def _watch_s(meter: Meter) -> float:
    return min(max(SHORTEST_S, seconds_for(meter.description, QUICK_READINGS)), LONGEST_S)


def with_energy(
    run: Callable[[float, int], Calls], latency_ms: float, processor_ms: float, meter: Meter
) -> PictureCost:
    """Add energy to the times of a call. With a sensor, this rests, and then calls `run(seconds, least calls)`."""
    modelled_mj = work_mj(processor_ms / MS_PER_S)  # waiting for a core costs nothing
    total_mj = modelled_mj + idle_watts(processor()) * latency_ms
    modelled = PictureCost(latency_ms, modelled_mj, total_mj, EnergySource.MODELLED)
    what = meter.description
    if what.accuracy is Accuracy.MODEL:
        return modelled
    board = _above_idle(meter)
    for_s = _watch_s(meter)
    idle = board.idle(for_s)
    calls, samples_mw = watch(board.whole, partial(run, for_s, 1))
    busy = power_of(what, samples_mw)
    load = load_of(what, idle, busy)
    if busy is None or not load.is_usable:
        return replace(modelled, note=load.note)
    call_s = calls.window_s / len(calls)
    added_mj = what.coverage.board_mj(load.mw * call_s, 0.0)  # what it misses at rest is no part of the work
    total_mj = what.coverage.board_mj(busy.mw * call_s, call_s)
    return PictureCost(latency_ms, added_mj, total_mj, EnergySource.MEASURED, load.note)
