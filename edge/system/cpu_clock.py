"""Waits until the processor's clock has fallen after a load.

Raspberry Pi OS holds the top clock, at which a Pi 5 idles with 2.0 W instead of 1.72. At that clock, its `ondemand`
governor decides only every 5 s, from the mean load since its last decision. Other systems follow the load closely.
"""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Final

from bitfleet.edge.system.board import processor, read_optional

CPUFREQ: Final = Path("/sys/devices/system/cpu/cpu0/cpufreq")
"""The cores of a Raspberry Pi share one clock."""
SAMPLING_S: Final = 0.15
"""Longer than the period in which Linux's governors sample the load."""
LONGEST_HOLD_S: Final = 8.0
"""The clock falls 2.5 to 7.5 s after a long load. If it stays up for longer, another program is busy."""
_FIXED_GOVERNORS: Final = frozenset({"performance", "powersave", "userspace"})


def wait_for_idle_clock(sleep: Callable[[float], None] = time.sleep) -> None:
    """Rest until the clock has fallen, for at most `LONGEST_HOLD_S`. A clock that cannot be read takes all of that."""
    sleep(SAMPLING_S)  # the governor may not have seen the load yet
    if not processor().startswith("Raspberry Pi"):
        return
    was_held = False
    for _ in range(int(LONGEST_HOLD_S / SAMPLING_S) - 1):
        is_held = _may_be_held()
        if not is_held and not was_held:  # its first step down need not reach the lowest clock
            return
        was_held = is_held
        sleep(SAMPLING_S)


def _may_be_held() -> bool:
    """Whether the clock is unknown, or is at its top and can fall."""
    if read_optional(CPUFREQ / "scaling_governor") in _FIXED_GOVERNORS:
        return False
    try:
        min_khz, now_khz, max_khz = (_read_khz(name) for name in ("min", "cur", "max"))
    except ValueError:
        return True
    return min_khz < max_khz <= now_khz


def _read_khz(name: str) -> int:
    return int(read_optional(CPUFREQ / f"scaling_{name}_freq"))
