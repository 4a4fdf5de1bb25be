"""Reads a battery's charge from the kernel's power supplies, from Network UPS Tools, or from a command."""

import re
import socket
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from bitfleet.edge.system.board import read_optional

SUPPLIES: Final = Path("/sys/class/power_supply")
NUT_PORT: Final = 3493
TIMEOUT_S: Final = 3.0
"""The agent's thread waits for a gauge."""
PLAUSIBLE_PERCENT: Final = (-10.0, 120.0)
"""A gauge that estimates the charge from the voltage overshoots at both ends. One that has failed reads 255."""
_LINE_BYTES: Final = 512


class GaugeError(Exception):
    """A gauge does not respond, or its answer is no charge."""


@dataclass(frozen=True, slots=True)
class Reading:
    """A gauge's answer. A battery may be neither charging nor discharging, for example when it is full."""

    percent: float
    is_charging: bool = False
    is_discharging: bool = False


def read(battery: str, command: Sequence[str] = (), supplies: Path = SUPPLIES) -> Reading | None:
    """Read the gauge that the settings name. None if `auto` finds no battery. Raises GaugeError."""
    if command:
        return _from_command(command)
    if battery.startswith("nut://"):
        return _from_nut(battery)
    if battery == "auto":
        found = filter(None, (_from_kernel(each) for each in sorted(supplies.glob("*")) if _powers_board(each)))
        return max(found, key=lambda reading: reading.percent, default=None)  # a laptop empties two in turn
    reading = _from_kernel(supplies / battery)
    if reading is None:
        raise GaugeError(f"{supplies / battery} reports no charge")
    return reading


def _powers_board(supply: Path) -> bool:
    """The battery of a mouse or keyboard has the scope `Device`."""
    return read_optional(supply / "type") in {"Battery", "UPS"} and read_optional(supply / "scope") != "Device"


def _from_kernel(supply: Path) -> Reading | None:
    status = read_optional(supply / "status")
    percent = _capacity(supply)
    if percent is None or read_optional(supply / "present") == "0":
        return None
    return Reading(percent, status == "Charging", status == "Discharging")


def _capacity(supply: Path) -> float | None:
    """Some drivers report only amounts, and a worn battery may hold more than it calls full."""
    if (capacity := read_optional(supply / "capacity")).removeprefix("-").isdecimal():
        return _clamped(float(capacity))
    for amount in ("energy", "charge"):
        now = read_optional(supply / f"{amount}_now")
        full = read_optional(supply / f"{amount}_full")
        if now.removeprefix("-").isdecimal() and full.isdecimal() and int(full):
            return _clamped(100 * int(now) / int(full))
    return None


def _from_nut(url: str) -> Reading:
    """Ask `upsd`, as in RFC 9271, section 4.2.4.7."""
    parts = urlsplit(url)
    name = parts.path.strip("/")
    try:
        with (
            socket.create_connection((parts.hostname, parts.port or NUT_PORT), TIMEOUT_S) as connection,
            connection.makefile("rb") as lines,
        ):
            connection.sendall(f"GET VAR {name} battery.charge\nGET VAR {name} ups.status\n".encode())
            charge = lines.readline(_LINE_BYTES).decode(errors="replace").strip()
            status = lines.readline(_LINE_BYTES).decode(errors="replace")
    except OSError as error:
        raise GaugeError(f"{url}: {error.strerror or error}") from error
    if not charge.startswith("VAR "):
        raise GaugeError(f"{url} returned {charge[:40]!r}")
    flags = set(status.partition('"')[2].strip('"\n').split())
    return Reading(_percent(charge.partition('"')[2], url), "CHRG" in flags, bool(flags & {"OB", "DISCHRG"}))


def _from_command(command: Sequence[str]) -> Reading:
    try:
        ran = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, timeout=TIMEOUT_S, check=False)
    except subprocess.TimeoutExpired:
        raise GaugeError(f"battery_command did not finish in {TIMEOUT_S:g} s") from None
    except OSError as error:
        raise GaugeError(f"battery_command: {error.strerror}") from error
    if ran.returncode:
        raise GaugeError(f"battery_command exited with status {ran.returncode}")
    percent = _percent(ran.stdout.decode(errors="replace"), "battery_command")
    return Reading(percent, is_discharging=percent < 100)


def _percent(text: str, source: str) -> float:
    """Take the only number, as in `battery: 63.2`. In an error message, a number would mean something else."""
    found = re.fullmatch(r'\s*(?:[A-Za-z_.]+ ?[:=] *)?(-?\d+(?:\.\d+)?) ?%?"?\s*', text)
    lowest, highest = PLAUSIBLE_PERCENT
    if found is None or not lowest <= float(found[1]) <= highest:
        raise GaugeError(f"{source}: expected a charge from 0 to 100")
    return _clamped(float(found[1]))


def _clamped(percent: float) -> float:
    return min(100.0, max(0.0, percent))
