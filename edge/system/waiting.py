"""Reports the agent's state to systemd (sd_notify(3)), and what it is waiting for to the log, telemetry and a file.

The file exists as long as the agent waits; `beacon.py` shows its line on the console and blinks the
board's LED.
"""

import logging
import os
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final, Self

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import remove
from bitfleet.protocol.text import printable

READY: Final = "READY=1"
ALIVE: Final = "WATCHDOG=1"
_US_PER_S: Final = 1e6
log = logging.getLogger(__name__)
RUN_FOLDER: Final = "/run/bitfleet-edge"
FILE: Final = "waiting"


def notify(line: str) -> None:
    """Send one line, such as `STATUS=idle`."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if address:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as line_out, suppress(OSError):
            line_out.sendto(line.encode(), address.replace("@", "\0", 1) if address.startswith("@") else address)


class Watchdog:
    """Notifies systemd's watchdog four times in each timeout."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        span_s = int(os.environ.get("WATCHDOG_USEC", "0")) / _US_PER_S
        self._every_s = span_s / 4 if span_s else float("inf")
        self._monotonic = monotonic
        self._due_s = monotonic() + self._every_s

    def feed(self) -> None:
        """Call this regularly from the thread that must not hang."""
        if self._monotonic() >= self._due_s:
            self._due_s = self._monotonic() + self._every_s
            notify(ALIVE)


def waiting_file() -> Path:
    """Return the file's path in the runtime folder provided by systemd, or in the default folder."""
    return Path(os.environ.get("RUNTIME_DIRECTORY", RUN_FOLDER)) / FILE


def request_pyav() -> None:
    """Write the file that bitfleet-pyav.path watches. On a card, that installs PyAV."""
    with suppress(OSError):
        waiting_file().with_name("needs-pyav").write_bytes(b"")


def for_operator(problem: str) -> str:
    """Return the line for a problem that only a person can solve. It reads "pi-1 waits for you: `problem`"."""
    return f"you: {problem}"


@dataclass
class Waiting:
    """Reports what the agent is waiting for whenever that changes. Leaving the context clears it.

    `line` is empty if the agent is not waiting, and None before the first report. `file` is not written if its folder
    is missing or belongs to another user.
    """

    device: str
    file: Path = field(default_factory=waiting_file)
    line: str | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.report("")

    def report(self, line: str) -> None:
        """Report that the device is waiting for `line`. An empty line clears the report."""
        if line == self.line:
            return
        self.line = line
        if line:
            log.warning("device %s: waits for %s", self.device, line)
        self.show(line)

    def show(self, line: str) -> None:
        """Write the line to the file only."""
        with suppress(OSError):
            if line:
                write_atomic(self.file, f"{self.device} waits for {printable(line)}\n".encode(), mode=0o644)
            else:
                remove(self.file)
