"""A process's memory figures exclude its parent's."""

import mmap
import subprocess
import sys

import pytest

from bitfleet.edge.system.memory import MEGABYTE, memory

PEAK = "from bitfleet.edge.system.memory import memory; print(memory().peak_bytes)"


def test_the_peak_stays_when_memory_is_released() -> None:
    before = memory()
    with mmap.mmap(-1, 64 * MEGABYTE) as data:  # malloc could reuse memory that the process already has
        data[:: 1 << 12] = bytes([1]) * len(range(0, len(data), 1 << 12))
        held = memory()
    after = memory()
    assert held.now_bytes >= before.now_bytes + 60 * MEGABYTE
    assert after.peak_bytes >= held.now_bytes - MEGABYTE
    assert after.now_bytes <= held.now_bytes - 60 * MEGABYTE


@pytest.mark.processes
def test_the_peak_excludes_the_parent_process() -> None:
    """getrusage would include it, since its figure survives exec."""
    ballast = b"x" * (200 * MEGABYTE)
    done = subprocess.run([sys.executable, "-c", PEAK], capture_output=True, check=True)
    assert int(done.stdout) < len(ballast)
