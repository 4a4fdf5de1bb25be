"""Sets the alarm that switches a board on again."""

import os
import subprocess
import time
from collections.abc import Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from bitfleet.edge.system.board import read_optional, read_text

CLOCK: Final = Path("/sys/class/rtc/rtc0")
LEAST_S: Final = 30
"""An alarm that rings while the board is still shutting down is lost, and the board would stay off."""
COMMAND_S: Final = 30.0


class AlarmError(Exception):
    """The alarm is not known to be set, so the board must stay on."""


def set_alarm(sleep_s: float, command: Sequence[str] = (), clock: Path = CLOCK) -> float:
    """Set the alarm with `command`, or else in the real-time clock. Returns its Unix time. Raises AlarmError."""
    seconds = max(LEAST_S, round(sleep_s))
    wake_at = int(time.time()) + seconds
    if command:
        _run(command, seconds, wake_at)
    else:
        _set_clock(clock, seconds)
    return wake_at


def check_clock(clock: Path) -> None:
    if not (clock / "wakealarm").exists():
        raise AlarmError("this board has no real-time clock with an alarm: set sleep_command")


def _set_clock(clock: Path, seconds: int) -> None:
    """The alarm is relative, because the clock may never have been set. A pending one has to be cleared first."""
    file = clock / "wakealarm"
    check_clock(clock)
    try:
        file.write_text("0", encoding="ascii")
        file.write_text(f"+{seconds}", encoding="ascii")
        rings_at = read_text(file)
    except OSError as error:
        raise AlarmError(f"{file}: {error.strerror}") from error
    now = read_optional(clock / "since_epoch")
    if not (rings_at.isdecimal() and now.isdecimal() and seconds / 2 < int(rings_at) - int(now) <= seconds):
        raise AlarmError(f"{file}: the clock did not keep the alarm")


def _run(command: Sequence[str], seconds: int, wake_at: int) -> None:
    when = datetime.fromtimestamp(wake_at, UTC).astimezone().isoformat()
    variables = {"BITFLEET_SLEEP_S": str(seconds), "BITFLEET_WAKE_AT": when}
    try:
        ran = subprocess.run(
            command, stdin=subprocess.DEVNULL, env=os.environ | variables, timeout=COMMAND_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise AlarmError(f"sleep_command did not finish in {COMMAND_S:g} s") from None
    except OSError as error:
        raise AlarmError(f"sleep_command: {error.strerror}") from error
    if ran.returncode:
        raise AlarmError(f"sleep_command exited with status {ran.returncode}")
