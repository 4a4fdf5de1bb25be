"""Intel and AMD processors: the energy counters that Linux provides as powercap (RAPL).

The total is the sum of all packages (`intel-rapl:0`, or one per die) and their DRAM, if it has a counter. Core and
uncore are included in the package. psys covers the whole platform, but few manufacturers calibrate it.

The counters are updated about every millisecond, so short spans are measured well. They wrap after minutes to an hour,
so they are read once a second. A reading is one small file for each counter: some microseconds.

Sources: Documentation/power/powercap/powercap.rst of the Linux kernel; Intel SDM volume 3B, "Platform specific power
management support". No data sheet states an error; comparisons with meters at the wall since Haswell find a few percent
(K. N. Khan et al., RAPL in Action, ACM TOMPECS 3(2), 2018). Only root can read the files since CVE-2020-8694.
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Coverage, Description, MeterError
from bitfleet.edge.measure.meters.hwmon import read_number
from bitfleet.edge.measure.meters.sampled import Differences, SampledMeter
from bitfleet.edge.system.board import read_optional

NAME: Final = "rapl"
RATE_HZ: Final = 1.0
ERROR_PERCENT: Final = 5.0
MAX_MW: Final = 1_000_000.0
"""The limit per counter. The largest server processors draw half of this."""


@dataclass(frozen=True, slots=True)
class Zone:
    """A counter's name (such as package-0 or dram), its file, and the value at which it wraps."""

    name: str
    counter: Path
    range_uj: int


def find(sysfs: Path = Path("/sys")) -> SampledMeter[tuple[int, ...]]:
    """The processor's own meter. Raises Absent without counters, and MeterError if one has no range."""
    try:
        zones = _zones(sysfs)
    except (OSError, ValueError) as error:
        raise MeterError(f"meter {NAME}: {error}") from error
    if not zones:
        raise Absent(f"meter {NAME}: no package in {sysfs / 'class/powercap'}")
    return SampledMeter(RaplSensor(zones), Differences(NAME, MAX_MW, tuple(zone.range_uj for zone in zones)))


class RaplSensor:
    """The counters of all zones, in microjoules."""

    max_mw = MAX_MW

    def __init__(self, zones: tuple[Zone, ...]) -> None:
        self._zones = zones
        includes = f"{', '.join(zone.name for zone in zones)}; no disk, network, screen or supply"
        self.description = Description(NAME, Accuracy.PACKAGE, ERROR_PERCENT, RATE_HZ, includes, Coverage.PART)

    def open(self) -> None:
        pass

    def read(self) -> tuple[int, ...]:
        return tuple(read_number(zone.counter) for zone in self._zones)

    def close(self) -> None:
        pass


def _zones(sysfs: Path) -> tuple[Zone, ...]:
    """Return the packages and their DRAM, ignoring the duplicates in `intel-rapl-mmio:…`."""
    found = []
    for package in sorted(sysfs.glob("class/powercap/intel-rapl:*")):
        if package.name.count(":") != 1 or not (name := read_optional(package / "name")).startswith("package"):
            continue
        found.append(_zone(package, name))
        parts = sorted(package.glob("intel-rapl:*"))
        found += [_zone(part, f"{name} dram") for part in parts if read_optional(part / "name") == "dram"]
    return tuple(found)


def _zone(folder: Path, name: str) -> Zone:
    return Zone(name, folder / "energy_uj", read_number(folder / "max_energy_range_uj"))
