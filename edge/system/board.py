"""The board's name, GPU, temperature and clocks, and access to the kernel's sensor files."""

import os
import platform
import re
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.energy import MJ_PER_J

PAGE_BYTES: Final = 4096
"""The maximum size of a sysfs file."""
DEVICE_TREE: Final = Path("/proc/device-tree")
_ZONES: Final = "thermal/thermal_zone*/temp"
SENSORS: Final = ("hwmon/hwmon*/temp*_input", "hwmon/hwmon*/device/temp*_input", _ZONES)
"""Temperature files under /sys/class, in millidegrees."""
_PROCESSOR: Final = re.compile(
    r"coretemp|k8temp|k10temp|zenpower|x86_pkg|cpu|gpu.therm|soc|core\d*.thermal|^tj", re.IGNORECASE
)
"""The names that Intel's and AMD's drivers and the device trees of boards give to the processor's sensors."""
MILLIDEGREES: Final = 1000
BEGINNING_S: Final = 1_735_689_600.0
"""2025-01-01, the fallback if file modification times were lost."""


def read_text(path: Path) -> str:
    """Read a sysfs file.

    A powered-down sensor returns EAGAIN, for example on a Jetson Orin Nano. `Path.read_text` turns that into a
    TypeError. This function raises OSError, as for any other driver failure.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    try:
        return os.read(descriptor, PAGE_BYTES).decode("utf-8", errors="replace").strip()
    finally:
        os.close(descriptor)


def read_optional(path: Path) -> str:
    """Read a sysfs file, or return an empty string if it is missing or its driver fails."""
    try:
        return read_text(path)
    except OSError:
        return ""


@cache
def boot_id() -> str:
    """Changes with every boot of the machine. Empty except on Linux."""
    return read_optional(Path("/proc/sys/kernel/random/boot_id"))


def board_name(device_tree: Path = DEVICE_TREE) -> str | None:
    """For example `Raspberry Pi 5 Model B Rev 1.0`; None without a device tree, as on most PCs."""
    try:
        return (device_tree / "model").read_text(encoding="utf-8", errors="replace").rstrip("\0\n")
    except OSError:
        return None


def processor() -> str:
    """The board's name if it has one, else the processor's."""
    return board_name() or platform.processor() or platform.machine()


def work_mj(processor_s: float) -> float:
    """Estimate the energy of this much CPU time, from the power that a busy core of this board draws."""
    return MJ_PER_J * processor_s * board_of(processor()).core_w


def read_temperature_c(devices: Path = Path("/sys/class")) -> float | None:
    """Return the temperature of the processor's hottest sensor, or else of the hottest thermal zone, or None.

    Mainboards have unconnected inputs that read over 100 °C. The files are read directly, because psutil returns
    nothing if any one sensor fails.
    """
    own = [path for pattern in SENSORS for path in devices.glob(pattern) if _PROCESSOR.search(_name_of(path))]
    for paths in (own, devices.glob(_ZONES)):
        found = []
        for path in paths:
            with suppress(OSError, ValueError):
                found.append(int(read_text(path)) / MILLIDEGREES)
        if found:
            return max(found)
    return None


def _name_of(sensor: Path) -> str:
    """Return the name of a sensor's chip, or the type of its zone."""
    return read_optional(sensor.with_name("name")) or read_optional(sensor.with_name("type"))


def clock_is_unset(now_s: float) -> bool:
    """Whether `now_s` is before this program was written: most boards have no battery-backed clock."""
    return now_s < max(BEGINNING_S, Path(__file__).stat().st_mtime)


def local_time(now_s: float) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(now_s))


_NVIDIA_FILES: Final = ("etc/nv_tegra_release", "dev/nvgpu", "dev/nvhost-gpu", "dev/nvidia0", "dev/nvidiactl")
"""JetPack's release file, the devices of a Jetson's own GPU, and those of any other. A container may lack the first."""


def has_nvidia_gpu(root: Path = Path("/")) -> bool:
    """Judge by the files of its driver."""
    return any((root / sign).exists() for sign in _NVIDIA_FILES)


# --- The processor's clock after a load ---
# Raspberry Pi OS holds the top clock, at which a Pi 5 idles with 2.0 W instead of 1.72. At that clock, its `ondemand`
# governor decides only every 5 s, from the mean load since its last decision. Other systems follow the load closely.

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
