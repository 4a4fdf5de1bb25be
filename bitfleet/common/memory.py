"""The memory available to this process, which a container or systemd service may limit, and how it is given back."""

import ctypes
import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path
from typing import Final

_SYSTEM_BYTES: Final = 120 << 20
"""The operating system's share. Our service leaves it about as much on the smallest board, a Zero 2 W."""
_LIMITS: Final = ("memory.high", "memory.max", "memory.limit_in_bytes")
"""Above `memory.high`, the kernel slows a process almost to a halt, unless it can swap."""


@cache
def usable_memory_bytes(root: Path = Path("/"), *, reserved_bytes: int = 0) -> int:
    """Return the memory for this program and its children.

    That is the machine's without the system's share, or the lowest limit of the process's control groups and their
    parents. The system runs outside these groups, so nothing is subtracted from their limits.
    `reserved_bytes` adds to the system's share.
    """
    machine_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    limits = [machine_bytes - min(_SYSTEM_BYTES, machine_bytes // 2) - min(reserved_bytes, machine_bytes // 4)]
    for folder, name in product(control_groups("memory", root), _LIMITS):
        with suppress(OSError, ValueError):  # "max" means no limit
            limits.append(int((folder / name).read_bytes()))
    return min(limits)


def control_groups(controller: str, root: Path) -> Iterator[Path]:
    """Yield the process's folders of cgroup v2 and v1 (cgroups(7)). A container may see its own group as the root."""
    try:
        lines = os.fsdecode((root / "proc/self/cgroup").read_bytes()).splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        group = Path(name.lstrip("/"))
        for each in (group, *group.parents):
            if not controllers:
                yield root / "sys/fs/cgroup" / each
            elif controller in controllers.split(","):
                yield root / "sys/fs/cgroup" / controller / each


# --- The C library's heap, which keeps the memory of large arrays after they are freed ---

_M_MMAP_THRESHOLD: Final = -3
_M_ARENA_MAX: Final = -8
_LARGE_BYTES: Final = 1 << 20


def keep_heap_small() -> None:
    """Give large blocks their own mappings, which go back to the system when freed, and let threads share one heap.

    This costs page faults. It does nothing without glibc's mallopt(3), or if glibc's own tunable is set.
    """
    if "glibc.malloc.mmap_threshold" in os.environ.get("GLIBC_TUNABLES", ""):
        return
    if (option := getattr(ctypes.CDLL(None), "mallopt", None)) is not None:
        option(_M_MMAP_THRESHOLD, _LARGE_BYTES)
        option(_M_ARENA_MAX, 1)


def release_memory() -> None:
    """Return freed memory to the system: the C library keeps 90 MB after a model of 6-bit weights was unpacked.

    Only glibc has malloc_trim(3).
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
    if trim is not None:
        trim(0)
