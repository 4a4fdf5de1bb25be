"""The bootloader of a Raspberry Pi 5, which leaves a halted board powered unless `POWER_OFF_ON_HALT` is 1.

Sources: `rpi-eeprom-config`, `rpi-eeprom-update` and `firmware-2712/release-notes.md` of
https://github.com/raspberrypi/rpi-eeprom.
"""

import os
import re
import subprocess
from dataclasses import dataclass
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from bitfleet.edge.system.board import board_name

SETTING: Final = "POWER_OFF_ON_HALT"
HALTED_W: Final = 1.4
"""Without the setting: 1.2 to 1.6 W in J. Geerling, "Reducing Raspberry Pi 5's power consumption by 140x", 2023."""
WAKES_SINCE: Final = 1_751_155_200
"""2025-06-29, the first release whose clock is documented to wake a board without the setting."""
READ_S: Final = 15.0
_DEFAULTS: Final = {"Raspberry Pi 5 ": "0", "Raspberry Pi 500": "1", "Raspberry Pi Compute Module 5": "1"}
_CONFLICTING: Final = ("FREEZE_VERSION", "SIGNED_BOOT", "WAIT_FOR_POWER_BUTTON")
"""With the last one, the setting would keep the board off after a power cut."""
_SD_CARD: Final = 1
_AT_NEXT_BOOT: Final = {"RPI_EEPROM_IMMEDIATE_UPDATE": "0", "RPI_EEPROM_USE_FLASHROM": "0"}
"""Otherwise the chip is overwritten immediately, and a power cut needs a rescue card. The second is the older name."""


class BootloaderError(Exception):
    """The bootloader cannot be read, or cannot be changed safely."""


@dataclass(frozen=True, slots=True)
class Bootloader:
    """The bootloader that started this board, with its configuration and its default for `SETTING`."""

    device_tree: Path
    configuration: str
    default: str

    @property
    def powers_off(self) -> bool:
        return self._value(SETTING, self.default) == "1"

    @property
    def wakes(self) -> bool:
        return self.powers_off or self._number("build-timestamp") >= WAKES_SINCE

    def check_safe(self) -> None:
        """Raise BootloaderError if `set_power_off` could harm the board or overrule its owner."""
        if (self.device_tree / "hat").exists():
            raise BootloaderError("a HAT is attached, and some do not work with that setting")
        for name in _CONFLICTING:
            if self._value(name, "0") != "0":
                raise BootloaderError(f"it has {name}")
        if self._number("boot-mode") != _SD_CARD:
            raise BootloaderError("only a board that boots from its card recovers from a power cut during the change")
        if not 0 < self._number("build-timestamp") <= _packaged_timestamp():
            raise BootloaderError("the package rpi-eeprom might install an older version")

    def set_power_off(self) -> None:
        """Install the packaged bootloader with the setting, which applies after a reboot. Raises BootloaderError."""
        kept = [line for line in self.configuration.splitlines() if not line.startswith(SETTING)]
        with NamedTemporaryFile("w", encoding="utf-8") as file:
            file.write("\n".join([*kept, "[all]", f"{SETTING}=1", ""]))
            file.flush()
            _run("rpi-eeprom-config", "--apply", file.name, timeout_s=None)  # never interrupt a write

    def _value(self, name: str, default: str) -> str:
        values = re.findall(rf"^{name}=(\w+)", self.configuration, re.MULTILINE)
        return values[-1] if values else default

    def _number(self, name: str) -> int:
        try:
            return int.from_bytes((self.device_tree / "chosen/bootloader" / name).read_bytes())
        except OSError:
            return 0


def read(device_tree: Path) -> Bootloader | None:
    """Return None on other boards. Raises BootloaderError."""
    name = board_name(device_tree) or ""
    default = next((value for model, value in _DEFAULTS.items() if name.startswith(model)), None)
    if default is None:
        return None
    configuration = _run("rpi-eeprom-config")
    if not re.search(r"^[A-Z_]+=", configuration, re.MULTILINE):
        raise BootloaderError("rpi-eeprom-config printed no settings")
    return Bootloader(device_tree, configuration, default)


def _packaged_timestamp() -> int:
    try:
        image = Path(_run("rpi-eeprom-update", "-l")).read_bytes()
    except OSError:
        return 0
    found = re.search(rb"BUILD_TIMESTAMP=(\d+)", image)
    return int(found[1]) if found else 0


def _run(*command: str, timeout_s: float | None = READ_S) -> str:
    try:
        ran = subprocess.run(
            command,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            timeout=timeout_s,
            check=False,
            env=os.environ | _AT_NEXT_BOOT,
        )
    except subprocess.TimeoutExpired:
        raise BootloaderError(f"{command[0]} did not finish") from None
    except OSError as error:
        raise BootloaderError(f"{command[0]}: {error.strerror}") from error
    if ran.returncode:
        raise BootloaderError(f"{command[0]} exited with status {ran.returncode}")
    return ran.stdout.decode(errors="replace").replace("\0", "").strip()
