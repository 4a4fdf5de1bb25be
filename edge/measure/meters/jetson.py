"""NVIDIA Jetson: the INA3221 power monitors on the module.

There are two drivers. JetPack 4 has ina3221x (iio), with `in_power0_input` in mW and `rail_name_0`. JetPack 5 and later
have ina3221 (hwmon), with `in1_input` in mV, `curr1_input` in mA and `in1_label`. The rails depend on the module.
`BOARDS` lists those that add up to its whole supply, excluding rails that are fed by others.

Error: the INA3221 data sheet (Texas Instruments SBOS576) gives a gain error of at most 0.25 % each for shunt and supply
voltage, and the modules use 1 % shunts (Jetson OEM design guides). Below one watt, the shunt offset of up to 80 µV (16
mA on 5 mΩ) dominates. A reading takes two I2C transfers per rail, about 2 ms, and leaves the CPU free.

On Thor, the INA238 at the board's input is used. Neither that nor the AGX Orin sum has been tested on a board.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Coverage, Description, MeterError
from bitfleet.edge.measure.meters.hwmon import HwmonSensor, Rail, averaging_s, chips, iio_rails, rails
from bitfleet.edge.measure.meters.sampled import PowerMeter

NAME: Final = "jetson"
BOARDS: Final = {
    ("VDD_IN",): "the whole module (VDD_IN), without its carrier board",
    ("POM_5V_IN",): "the whole module (POM_5V_IN), without its carrier board",
    # VDDQ_VDD2_1V8AO is measured at the 5 V of VIN_SYS_5V0, so that rail presumably feeds it.
    ("VDD_GPU_SOC", "VDD_CPU_CV", "VIN_SYS_5V0"): "the module's input rails (AGX Orin), without its carrier board",
    ("GPU", "CPU", "SOC", "CV", "VDDRQ", "SYS5V"): "the module's input rails (AGX Xavier), without its carrier board",
}
"""The rails to add up, and what they supply together. The first entry whose rails all exist is used."""
THOR: Final = frozenset({"VDD_GPU", "VDD_CPU_SOC_MSS", "VIN_SYS_5V0"})
"""Thor's rails. They miss whatever is fed directly from the board's input."""
THOR_INPUT: Final = "ina238"
RATE_HZ: Final = 10.0
"""The chips average by themselves, over 430 ms on JetPack 5, so faster sampling would add nothing."""
ERROR_PERCENT: Final = 2.0
MAX_MW: Final = 200_000.0
"""Above the input limit of the largest module, 168 W for Thor."""


def find(sysfs: Path = Path("/sys")) -> PowerMeter:
    """The module's own meter.

    Raises Absent without an INA3221, and MeterError if its rails are none of the known sets.
    """
    if {rail.label for rail in _all_rails(sysfs)} == THOR and any(chips(sysfs, THOR_INPUT)):
        return PowerMeter(HwmonSensor(THOR_INPUT, sysfs))
    return PowerMeter(JetsonSensor(sysfs))


class JetsonSensor:
    """The sum of the rails that make up the module."""

    max_mw = MAX_MW

    def __init__(self, sysfs: Path = Path("/sys")) -> None:
        self._sysfs = sysfs
        self._rails = self._find()
        includes = BOARDS[tuple(rail.label for rail in self._rails)]
        interval_s = averaging_s(sysfs, "ina3221")
        self.description = Description(
            NAME, Accuracy.RAIL, ERROR_PERCENT, RATE_HZ, includes, Coverage.PART, interval_s, covers_gpu=True
        )

    def open(self) -> None:
        """Find the rails again, since their numbers change when a driver is loaded again. Raises MeterError."""
        self._rails = self._find()

    def read(self) -> float:
        return sum(rail.read_mw() for rail in self._rails)

    def close(self) -> None:
        pass

    def _find(self) -> tuple[Rail, ...]:
        found = {rail.label: rail for rail in _all_rails(self._sysfs)}
        if not found:
            raise Absent(f"meter {NAME}: no INA3221 in {self._sysfs} (drivers ina3221 and ina3221x)")
        for labels in BOARDS:
            if all(label in found for label in labels):
                return tuple(found[label] for label in labels)
        expected = ", or ".join("+".join(labels) for labels in BOARDS)
        raise MeterError(f"meter {NAME}: rails {', '.join(sorted(found))}; expected {expected}")


def _all_rails(sysfs: Path) -> Iterator[Rail]:
    for chip in chips(sysfs, "ina3221"):
        yield from rails(chip)
    for chip in sorted(sysfs.glob("bus/i2c/drivers/ina3221x/*/iio:device*")):
        yield from iio_rails(chip)
