"""Power from the kernel's drivers: hwmon, and the older iio interface of NVIDIA's kernels.

A reading takes one or two small files, each an I2C transfer of about a millisecond. hwmon numbers change on every boot,
so chips are found by name and rails by label.

Sources: Documentation/hwmon/sysfs-interface.rst, ina3221.rst and ina2xx.rst of the Linux kernel.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Final

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Coverage, Description
from bitfleet.edge.measure.meters.sampled import PowerMeter
from bitfleet.edge.system.board import read_optional, read_text

RATE_HZ: Final = 10.0
MAX_MW: Final = 200_000.0
"""More than any supported board draws."""


@dataclass(frozen=True, slots=True)
class Rail:
    """One supply line of a chip: its label, and files whose product is its power in units of 1/`per_mw` milliwatts."""

    label: str
    files: tuple[Path, ...]
    per_mw: float = 1000.0
    channel: str = ""

    def read_mw(self) -> float:
        """Read the current power. Raises OSError or ValueError if the driver fails."""
        return prod(map(read_number, self.files)) / self.per_mw


def read_number(path: Path) -> int:
    """Read an integer from a sysfs file. Raises OSError or ValueError."""
    text = read_text(path)
    try:
        return int(text)
    except ValueError:
        raise ValueError(f"{path} says {text[:40]!r}, expected a whole number") from None


def chips(sysfs: Path, name: str) -> Iterator[Path]:
    """Yield the folders of all chips with this driver name."""
    for folder in sorted(sysfs.glob("class/hwmon/hwmon*")):
        if read_optional(folder / "name") == name:
            yield folder


def averaging_s(sysfs: Path, name: str) -> float:
    """Return the longest interval over which the chips with this driver name average; 0 if none tells."""
    intervals_ms = (read_optional(chip / "update_interval") for chip in chips(sysfs, name))
    return max((int(each) / 1000 for each in intervals_ms if each.isdecimal()), default=0.0)


def rails(chip: Path) -> Iterator[Rail]:
    """Yield each enabled channel that reports either power, or voltage and current."""
    for current in sorted(chip.glob("curr*_input")):
        channel = current.name.removeprefix("curr").removesuffix("_input")
        if read_optional(chip / f"in{channel}_enable") == "0" or (
            read_optional(chip / "name") == "ina3221" and channel == "4"
        ):
            continue  # on an INA3221, curr4 is the sum of the others and in4 is the first shunt's voltage
        # A single-channel chip reports the shunt voltage as in0, the supply voltage as in1 and the current as curr1.
        voltage = chip / f"in{channel}_input"
        power = chip / f"power{channel}_input"
        label = read_optional(chip / f"in{channel}_label")
        if power.exists():
            yield Rail(label, (power,), channel=channel)
        elif voltage.exists():
            yield Rail(label, (voltage, current), channel=channel)


def iio_rails(chip: Path) -> Iterator[Rail]:
    """The rails of an `iio:device` folder of NVIDIA's ina3221x driver."""
    for power in sorted(chip.glob("in_power*_input")):
        channel = power.name.removeprefix("in_power").removesuffix("_input")
        yield Rail(read_optional(chip / f"rail_name_{channel}"), (power,), per_mw=1.0)


def _place(chip: Path) -> str:
    """Bus and address, such as 1-0040, which stay the same after a reboot."""
    return (chip / "device").resolve().name if (chip / "device").exists() else chip.name


class HwmonSensor:
    """A chip that the owner has wired into the supply of this device.

    `chip` is the driver name, such as ina226, optionally with a channel, as in ina3221:2. Use ina226@1-0041 to select
    one of several identical chips.
    """

    max_mw = MAX_MW

    def __init__(self, chip: str, sysfs: Path = Path("/sys")) -> None:
        self._chip = chip
        self._sysfs = sysfs
        # A typical shunt resistor contributes 1 %. The chip's own error is smaller (see the data sheets in `ina`).
        includes = f"what flows through the shunt of the {chip}"
        coverage = Coverage.PART if ":" in chip else Coverage.BOARD  # the other channels may feed other rails
        interval_s = averaging_s(sysfs, chip.partition(":")[0].partition("@")[0])
        self.description = Description(
            f"hwmon {chip}",
            Accuracy.RAIL,
            1.5,
            RATE_HZ,
            includes,
            coverage,
            interval_s,
            covers_gpu=coverage is Coverage.BOARD,
        )
        self._rail: Rail | None = None

    def open(self) -> None:
        """Find the chip's only rail, or the named one. Raises Absent if there is none, or several."""
        chip, _, channel = self._chip.partition(":")
        name, _, place = chip.partition("@")
        folders = [folder for folder in chips(self._sysfs, name) if place in {"", _place(folder)}]
        found = [(folder, rail) for folder in folders for rail in rails(folder) if channel in {"", rail.channel}]
        if len(found) != 1:
            names = [
                f"hwmon:{name}{f'@{_place(at)}' if len(folders) > 1 or place else ''}:{rail.channel}"
                for at, rail in found
            ]
            advice = f"; name one, for example {' or '.join(names)}" if found else ""
            what = f"{len(found)} channels of such chips in {self._sysfs / 'class/hwmon'}"
            raise Absent(f"meter hwmon:{self._chip}: {what}, expected one{advice}")
        self._rail = found[0][1]

    def read(self) -> float:
        assert self._rail is not None
        return self._rail.read_mw()

    def close(self) -> None:
        self._rail = None


def hwmon(argument: str, sysfs: Path = Path("/sys")) -> PowerMeter:
    """The meter of `hwmon:NAME`. Raises ValueError without a name."""
    if not argument:
        raise ValueError("expected the driver's name of a chip, for example hwmon:ina226")
    return PowerMeter(HwmonSensor(argument, sysfs))
