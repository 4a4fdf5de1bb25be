"""How many threads this process should use."""

import os
from contextlib import suppress
from math import inf
from pathlib import Path
from typing import Final

from bitfleet.common.memory import control_groups, usable_memory_bytes
from bitfleet.edge.system.board import read_temperature_c

MOST_THREADS: Final = 16
"""More than any supported board has. On a server, a network of this size has too little work for more."""
THREAD_BYTES: Final = 128 << 20
"""Memory that must be there for each thread. Its stack and the engine's scratch memory take a tenth of it."""
WARM_C: Final = 5.0
"""The margin below the temperature limit."""


def usable_cores(root: Path = Path("/")) -> int:
    """Count the cores that affinity, control groups, memory and OMP_NUM_THREADS leave to this process."""
    limits = [int(min(allowed_cores(), quota_cores(root)))]
    if (asked := os.environ.get("OMP_NUM_THREADS", "").partition(",")[0]).isdecimal() and int(asked):
        limits.append(int(asked))
    return max(1, min(*limits, MOST_THREADS, usable_memory_bytes(root) // THREAD_BYTES))


def allowed_cores() -> int:
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def quota_cores(root: Path = Path("/")) -> float:
    """Return the processor time that control groups allow, in cores. It is infinite without a quota."""
    cores = inf
    for folder in control_groups("cpu", root):
        for names in (["cpu.max"], ["cpu.cfs_quota_us", "cpu.cfs_period_us"]):
            with suppress(OSError, ValueError):  # "max" means no limit, and so does -1
                quota, period = map(int, b" ".join((folder / name).read_bytes() for name in names).split())
                if quota > 0:
                    cores = min(cores, quota / period)
    return cores


def when_warm(threads: int, max_temperature_c: float) -> int:
    """Return `threads`, or 1 if the board is close to the temperature at which it would stop accepting work."""
    return 1 if threads > 1 and (read_temperature_c() or 0) > max_temperature_c - WARM_C else threads
