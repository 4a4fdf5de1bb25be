"""The board's name, temperature and clock, and access to the kernel's sensor files."""

import os
import platform
import re
import time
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
