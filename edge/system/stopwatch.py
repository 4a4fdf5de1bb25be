"""Measures the elapsed time and CPU time of repeated calls."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from math import inf
from pathlib import Path
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

Nanoseconds = npt.NDArray[np.int64]

NS_PER_MS: Final = 1e6
NS_PER_S: Final = 1e9
MS_PER_S: Final = 1e3


@dataclass(frozen=True, slots=True)
class Calls:
    """The elapsed time and CPU time of each call in a window. CPU time excludes waiting for a core.

    `queued_ns` is the total of that waiting, if the kernel reports it. The times alone can hide it: several threads add
    up their CPU time, and short calls lose the core between two calls, when the CPU clock is read.
    """

    wall_ns: Nanoseconds
    cpu_ns: Nanoseconds
    window_s: float
    queued_ns: int = 0

    def __len__(self) -> int:
        return len(self.wall_ns)

    @property
    def p50_ms(self) -> float:
        return float(np.median(self.wall_ns)) / NS_PER_MS

    @property
    def cpu_p50_ms(self) -> float:
        return float(np.median(self.cpu_ns)) / NS_PER_MS

    @property
    def cpu_mean_ms(self) -> float:
        """Energy follows the mean: every call is paid for, also the slow ones."""
        return float(self.cpu_ns.mean()) / NS_PER_MS

    @property
    def waited(self) -> float:
        """The share of the time spent waiting for a core. Medians would hide it: most short calls miss a pause."""
        cpu_ns = int(self.cpu_ns.sum())
        return max(1 - cpu_ns / max(1, int(self.wall_ns.sum())), self.queued_ns / max(1, cpu_ns + self.queued_ns))

    @property
    def least_cpu_ms(self) -> float:
        """The processor time of the call that other programs have slowed least, through shared cores and caches."""
        return int(self.cpu_ns.min()) / NS_PER_MS

    def to_plain(self) -> dict[str, Any]:
        times = {"wall_ns": self.wall_ns.tolist(), "cpu_ns": self.cpu_ns.tolist()}
        return times | {"window_s": self.window_s, "queued_ns": self.queued_ns}

    @classmethod
    def from_plain(cls, plain: dict[str, Any]) -> Self:
        wall_ns, cpu_ns = (np.array(plain[name], dtype=np.int64) for name in ("wall_ns", "cpu_ns"))
        return cls(wall_ns, cpu_ns, plain["window_s"], plain.get("queued_ns", 0))


def repeat(call: Callable[[], object], for_s: float, at_least: int, threads: int = 1, at_most: float = inf) -> Calls:
    """Call until `for_s` have passed and `at_least` calls were made, or until `at_most` were made.

    With one thread, the calling thread's clock is used, which excludes a progress bar drawn by another thread. Several
    `threads`, or 0 for an unknown number, require the process clock.
    """
    cpu_clock = time.thread_time_ns if threads == 1 else time.process_time_ns
    wall_ns: list[int] = []
    cpu_ns: list[int] = []
    queued_before_ns = _queued_ns(threads)
    began_ns = now_ns = time.perf_counter_ns()
    end_ns = began_ns + int(for_s * NS_PER_S)
    while len(wall_ns) < at_least or (now_ns < end_ns and len(wall_ns) < at_most):
        cpu_before_ns = cpu_clock()
        before_ns = time.perf_counter_ns()
        call()
        now_ns = time.perf_counter_ns()
        cpu_ns.append(cpu_clock() - cpu_before_ns)
        wall_ns.append(now_ns - before_ns)
    queued_ns = max(0, _queued_ns(threads) - queued_before_ns)  # a thread may have ended
    return Calls(np.array(wall_ns, np.int64), np.array(cpu_ns, np.int64), (now_ns - began_ns) / NS_PER_S, queued_ns)


def _queued_ns(threads: int) -> int:
    """Return how long this thread, or else all threads, have waited for a core. Only Linux tells, and not psutil."""
    paths = [Path("/proc/thread-self/schedstat")] if threads == 1 else Path("/proc/self/task").glob("*/schedstat")
    total_ns = 0
    for path in paths:
        with suppress(OSError):
            total_ns += int(path.read_bytes().split()[1])
    return total_ns
