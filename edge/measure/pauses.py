"""The latency of an occasional inference, which finds the clock low and the caches cold."""

from collections.abc import Callable
from statistics import median
from typing import Final

from bitfleet.edge.system.cpu_clock import wait_for_idle_clock
from bitfleet.edge.system.stopwatch import Calls

CALLS: Final = 3


def time_after_pause(run: Callable[[float, int], Calls], *, is_on_cpu: bool = True) -> float:
    """Return the median ms of single calls of `run(seconds, least calls)`, without any waiting for a core."""
    times_ms = []
    for _ in range(CALLS):
        wait_for_idle_clock()
        call = run(0, 1)
        times_ms.append(min(call.p50_ms, call.cpu_p50_ms) if is_on_cpu else call.p50_ms)
    return median(times_ms)
