"""The memory that an agent finds on a board, under the limits of our own systemd service."""

import re
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from bitfleet import edge
from bitfleet.common.memory import usable_memory_bytes

UNIT = Path(edge.__file__).parent / "system/units/bitfleet-edge.service"
ZERO_2_W_BYTES = 416 << 20
PI_3_BYTES = 906 << 20
"""What Linux has on these boards, after the firmware and the kernel have taken their share."""


def service_limits(board_bytes: int) -> dict[str, int]:
    """Return the cgroup files that systemd writes for the unit's `Memory` lines."""
    lines = re.findall(r"^Memory(High|Max)=(.*)$", UNIT.read_text(), re.MULTILINE)
    return {f"memory.{name.lower()}": board_bytes * int(share.removesuffix("%")) // 100 for name, share in lines}


def reported_bytes(board_bytes: int, *, is_limited: bool = True) -> int:
    """Return what the agent reports. Without `is_limited`, the kernel has no memory controller."""
    sizes = {"SC_PAGE_SIZE": 1, "SC_PHYS_PAGES": board_bytes}
    with TemporaryDirectory() as name, patch("os.sysconf", sizes.__getitem__):
        root = Path(name)
        (root / "proc/self").mkdir(parents=True)
        (root / "proc/self/cgroup").write_text(f"0::/system.slice/{UNIT.name}\n")
        group = root / "sys/fs/cgroup/system.slice" / UNIT.name
        group.mkdir(parents=True)
        if is_limited:
            for file, limit_bytes in service_limits(board_bytes).items():
                (group / file).write_text(f"{limit_bytes}\n")
        return usable_memory_bytes(root)
