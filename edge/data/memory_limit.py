"""The memory available to this process, which a container or systemd service may limit."""

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import cache
from itertools import product
from pathlib import Path


@cache
def usable_memory_bytes(root: Path = Path("/")) -> int:
    """The machine's memory, or the lowest limit of the process's control groups and their parents."""
    limits = [os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")]
    for folder, name in product(control_groups("memory", root), ("memory.max", "memory.limit_in_bytes")):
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
