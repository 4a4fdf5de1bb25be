"""Raspberry Pi 5, 500 and Compute Module 5: the power management chip, read through the firmware.

`vcgencmd pmic_read_adc` prints the current and the voltage of each regulator's output. The numbers in parentheses do
not show which belong together; the names do (`VDD_CORE_A`, `VDD_CORE_V`). Their products are summed.

The sum excludes the 5 V for USB and HATs, and converter losses. Readings are what the sensor measured, and the
energy account converts them to the whole board by a published fit (`Coverage.board_mj`). Raspberry Pi does not state an
error; 10 % is the spread around that fit.

Each reading starts a process. That takes 1 ms of CPU time (2 ms elapsed) on a desktop and several times as long on a
Pi, or 1 to 2 % of a core at `RATE_HZ`, which is kept up only during measurements. The user must be in the video
group. Older Pis do not have this chip.
"""

import re
import subprocess
from pathlib import Path
from typing import Final

from bitfleet.edge.measure.meters.base import Absent, Accuracy, Coverage, Description, MeterError
from bitfleet.edge.measure.meters.sampled import PowerMeter
from bitfleet.edge.system.board import DEVICE_TREE, board_name

NAME: Final = "raspberry"
COMMAND: Final = ("vcgencmd", "pmic_read_adc")
MODELS: Final = ("Raspberry Pi 5", "Raspberry Pi Compute Module 5")
"""Prefixes of the names of boards with the chip; the first includes Pi 500."""
RATE_HZ: Final = 5.0
TIMEOUT_S: Final = 2.0
MAX_MW: Final = 30_000.0
"""The supply gives at most 5 A at 5.1 V."""
_LINE: Final = re.compile(r"\s*(?P<rail>\w+)_(?P<unit>[AV])\s+(?:current|volt)\(\d+\)=(?P<value>[0-9.]+)(?P=unit)\s*")
_MW_PER_W: Final = 1000.0


def find(device_tree: Path = DEVICE_TREE) -> PowerMeter:
    """The board's own meter. Raises Absent if the board does not have the chip."""
    model = board_name(device_tree) or "unknown"
    if not model.startswith(MODELS):
        raise Absent(f"meter {NAME}: board {model!r}, expected one of {', '.join(MODELS)}")
    return meter()


def meter() -> PowerMeter:
    """Create the meter without checking the board's model, because containers often hide the device tree."""
    return PowerMeter(RaspberrySensor())


def rails_mw(text: str) -> dict[str, float]:
    """The power of each rail in milliwatts. Raises ValueError if there is none, or one without a voltage."""
    values = {(match["rail"], match["unit"]): float(match["value"]) for match in _LINE.finditer(text)}
    amperes = {rail: value for (rail, unit), value in values.items() if unit == "A"}
    alone = sorted(rail for rail in amperes if (rail, "V") not in values)
    if alone or not amperes:
        found = f"{', '.join(alone)} without a voltage" if alone else repr(text[:80])
        raise ValueError(f"{' '.join(COMMAND)} says {found}, expected NAME_A and NAME_V of each rail")
    return {rail: value * values[rail, "V"] * _MW_PER_W for rail, value in amperes.items()}


class RaspberrySensor:
    """The sum over all rails with a current."""

    max_mw = MAX_MW
    description = Description(
        NAME,
        Accuracy.RAIL,
        10.0,
        RATE_HZ,
        "the board's regulators; not 5 V to USB and HATs, nor converter losses",
        Coverage.REGULATORS,
    )

    def __init__(self) -> None:
        self._rails: frozenset[str] = frozenset()

    def open(self) -> None:
        """Remember which rails there are. Raises MeterError if the command fails."""
        self._rails = frozenset(_ask())

    def read(self) -> float:
        """Read the power in milliwatts. Raises MeterError if the command fails or a rail is missing."""
        powers_mw = _ask()
        if lost := sorted(self._rails - powers_mw.keys()):
            raise MeterError(f"meter {NAME}: rails {', '.join(lost)} are missing, expected {len(self._rails)} rails")
        return sum(powers_mw.values())

    def close(self) -> None:
        pass


def _ask() -> dict[str, float]:
    called = " ".join(COMMAND)
    try:
        done = subprocess.run(
            COMMAND,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=TIMEOUT_S,
            check=False,
            start_new_session=True,  # so that Ctrl-C does not kill it
        )
    except FileNotFoundError:
        raise Absent(f"meter {NAME}: {COMMAND[0]} is not installed") from None
    except subprocess.TimeoutExpired:
        raise MeterError(f"meter {NAME}: {called} took more than {TIMEOUT_S:g} s") from None
    if done.returncode != 0:
        output = (done.stderr or done.stdout).strip()[:200]
        raise MeterError(f"meter {NAME}: {called} ended with status {done.returncode}: {output}")
    return rails_mw(done.stdout)
