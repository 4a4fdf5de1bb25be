"""Notices that a timing had to wait for a core, and says why, for `measure`, `learn`, the demo and the agent."""

import os
from typing import Final

from bitfleet.edge.system.cores import _allowed_cores, _quota_cores
from bitfleet.edge.system.stopwatch import repeat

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
    if (quota := _quota_cores()) < cores:
        limits.append(f"a CPU quota of {quota:.0%} of a core")
    if (allowed := _allowed_cores()) < cores:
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
