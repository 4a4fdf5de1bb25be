"""Memory of this process, and whether the kernel limits it."""

import re
import resource
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.common.memory import release_memory

MEGABYTE: Final = 1 << 20
KILOBYTE: Final = 1 << 10
_STATUS: Final = Path("/proc/self/status")
CONTROLLERS: Final = Path("/sys/fs/cgroup/cgroup.controllers")
MEMORY_LIMIT_ADVICE: Final = (
    "add cgroup_enable=memory to the one line of /boot/firmware/cmdline.txt, and restart the board"
)


@dataclass(frozen=True, slots=True)
class Memory:
    """Resident memory of a process."""

    now_bytes: int
    peak_bytes: int


def memory() -> Memory:
    # On Linux, ru_maxrss survives exec, so it would report the parent's peak.
    try:
        sizes = dict(re.findall(rb"Vm(RSS|HWM):\s*(\d+)", _STATUS.read_bytes()))
        now_bytes = int(sizes[b"RSS"]) * KILOBYTE
        peak_bytes = int(sizes.get(b"HWM", 0)) * KILOBYTE
    except (OSError, KeyError):
        import psutil  # noqa: PLC0415 (slow to import)

        now_bytes = psutil.Process().memory_info().rss
        peak_bytes = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else KILOBYTE)
    return Memory(now_bytes, max(now_bytes, peak_bytes))


def peak_growth_bytes(work: Callable[[], object]) -> int | None:
    """Do the work, and return the most memory that it has added to this process. Only Linux tells."""
    release_memory()  # or the work would reuse pages that are already counted
    before_bytes = None
    with suppress(OSError):
        _STATUS.with_name("clear_refs").write_bytes(b"5")  # resets the peak (man 5 proc)
        before_bytes = memory().now_bytes
    work()
    return None if before_bytes is None else max(0, memory().peak_bytes - before_bytes)


def limits_memory(controllers: Path = CONTROLLERS) -> bool:
    """Return whether systemd's `MemoryMax=` has any effect. The Raspberry Pi firmware disables it."""
    try:
        return "memory" in controllers.read_text(encoding="utf-8").split()
    except OSError:
        return True
