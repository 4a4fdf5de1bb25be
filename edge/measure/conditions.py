"""The conditions of a measurement. Unknown values are None.

Throttling caused by overheating, under-voltage or over-current is detected as follows:

- Raspberry Pi: `vcgencmd get_throttled`, bits 0–3 for the current state and 16–19 for events since boot
  (https://www.raspberrypi.com/documentation/computers/os.html#get_throttled).
- x86: counters below `cpu*/thermal_throttle` (Linux, `Documentation/admin-guide/RAS`, thermal vector).
- Jetson: cooling devices whose type ends in `-throttle-alert`, and the over-current counters
  of hwmon `soctherm_oc` (NVIDIA Jetson Linux Developer Guide, "Power and Performance").
"""

import os
import platform
import re
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from importlib.metadata import PackageNotFoundError, version
from pathlib import Path
from typing import Final

from bitfleet.edge.measure.plain import ADDED_LATER
from bitfleet.edge.measure.quick import cpu_limit
from bitfleet.edge.system.binaries import onnxruntime_version
from bitfleet.edge.system.board import board_name, read_optional, read_temperature_c
from bitfleet.edge.system.cores import allowed_cores
from bitfleet.protocol.operators import kernels

_PI_FLAGS: Final = ("under-voltage", "frequency capped", "throttled", "soft temperature limit")
_STICKY_SHIFT: Final = 16
_VCGENCMD_S: Final = 2.0
PACKAGES: Final = ("bitfleet", "numpy", "onnxruntime", "onnxruntime-gpu", "onnxruntime-openvino", "torch")
_CPU: Final = "sys/devices/system/cpu"


@dataclass(frozen=True, slots=True)
class Throttling:
    """The current reasons for throttling, and the number of events since boot."""

    active: tuple[str, ...]
    events: int


def read_throttling(root: Path = Path("/"), ask_pi: Callable[[], str] | None = None) -> Throttling | None:
    """Combine all available sources, or return None. `ask_pi` returns the output of `vcgencmd get_throttled`."""
    found = [*_pi((ask_pi or _vcgencmd)()), *_x86(root), *_jetson(root)]
    if not found:
        return None
    active = tuple(reason for throttling in found for reason in throttling.active)
    return Throttling(active, sum(throttling.events for throttling in found))


def throttled_between(before: Throttling | None, after: Throttling | None) -> str:
    """Return why a window between these two states was throttled, or an empty string."""
    if before is None or after is None:
        return ""
    reasons = dict.fromkeys((*before.active, *after.active))
    if reasons:
        return f"throttled: {', '.join(reasons)}"
    events = after.events - before.events
    return f"throttled: {events} new events" if events else ""


def _pi(answer: str) -> Iterator[Throttling]:
    match = re.fullmatch(r"throttled=0x([0-9a-fA-F]+)", answer.strip())
    if match is not None:
        bits = int(match[1], 16)
        active = tuple(name for bit, name in enumerate(_PI_FLAGS) if bits >> bit & 1)
        yield Throttling(active, (bits >> _STICKY_SHIFT).bit_count())


def _x86(root: Path) -> Iterator[Throttling]:
    counters = list(root.glob("sys/devices/system/cpu/cpu*/thermal_throttle/*_throttle_count"))
    if counters:
        yield Throttling((), sum(map(_number, counters)))


def _jetson(root: Path) -> Iterator[Throttling]:
    for kind in root.glob("sys/class/thermal/cooling_device*/type"):
        name = read_optional(kind)
        if name.endswith("-throttle-alert"):  # `hot-surface-alert` only warns of a hot case and does not throttle
            yield Throttling((name,) if _number(kind.with_name("cur_state")) else (), 0)
    for name_file in root.glob("sys/class/hwmon/hwmon*/name"):
        if read_optional(name_file) == "soctherm_oc":
            yield Throttling((), sum(map(_number, name_file.parent.glob("oc*_event_cnt"))))


def _vcgencmd() -> str:
    program = shutil.which("vcgencmd")
    if program is None:
        return ""
    with suppress(OSError, subprocess.SubprocessError):
        command = [program, "get_throttled"]
        return subprocess.run(command, capture_output=True, text=True, timeout=_VCGENCMD_S, check=True).stdout
    return ""


def _number(path: Path) -> int:
    text = read_optional(path)
    return int(text) if text.isdecimal() else 0


@dataclass(frozen=True, slots=True)
class Moment:
    """The conditions that vary: highest core frequency, highest temperature, load and throttling."""

    frequency_mhz: float | None
    temperature_c: float | None
    load_1min: float | None
    throttling: Throttling | None


@dataclass(frozen=True, slots=True)
class Conditions:
    """Constant conditions, and the changing ones before and after. Several governors are joined by a comma."""

    board: str
    machine: str
    kernel: str
    cores: int
    threads: int
    governor: str | None
    nice: int
    versions: dict[str, str]
    before: Moment
    after: Moment
    cpu_limit: str = field(default="", metadata=ADDED_LATER)
    native_kernels: str = field(default="", metadata=ADDED_LATER)


def moment(root: Path = Path("/"), throttling: Callable[[Path], Throttling | None] = read_throttling) -> Moment:
    rates_khz = [int(text) for text in _texts(root, "cpu*/cpufreq/scaling_cur_freq") if text.isdecimal()]
    return Moment(
        frequency_mhz=max(rates_khz) / 1e3 if rates_khz else None,
        temperature_c=read_temperature_c(),
        load_1min=_load(),
        throttling=throttling(root),
    )


def conditions(threads: int, before: Moment, after: Moment, root: Path = Path("/")) -> Conditions:
    governors = sorted(set(_texts(root, "cpu*/cpufreq/scaling_governor")))
    return Conditions(
        board=board(root),
        machine=platform.machine(),
        kernel=f"{platform.system()} {platform.release()}",
        cores=allowed_cores(),
        threads=threads,
        governor=",".join(governors) or None,
        nice=os.nice(0),
        versions={"python": platform.python_version()} | _versions(),
        before=before,
        after=after,
        cpu_limit=cpu_limit(),
        native_kernels=kernels(onnxruntime_version()),
    )


def board(root: Path = Path("/")) -> str:
    """Return the board's name from the device tree, falling back to the CPU model and then the machine type."""
    if (name := board_name(root / "proc/device-tree")) is not None:
        return name
    with suppress(OSError):
        for line in (root / "proc/cpuinfo").read_text(encoding="utf-8", errors="replace").splitlines():
            key, _, value = line.partition(":")
            if key.strip() == "model name":
                return value.strip()
    return platform.processor() or platform.machine()


def _versions() -> dict[str, str]:
    found = {}
    for package in PACKAGES:
        with suppress(PackageNotFoundError):
            found[package] = version(package)
    return found


def _load() -> float | None:
    with suppress(OSError):
        return os.getloadavg()[0]
    return None


def _texts(root: Path, pattern: str) -> list[str]:
    return [text for path in root.glob(f"{_CPU}/{pattern}") if (text := read_optional(path))]
