"""The last changes of the file that a device runs. They are kept, so that the fleet learns of those it has missed."""

import json
import time
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.installations import MAX_AGE_S, MAX_INSTALLATIONS, Cause, Installed
from bitfleet.protocol.wire.schema import to_map

INSTALLATIONS_FILE: Final = "installations.json"


@dataclass(frozen=True, slots=True)
class RunningFile:
    """As in `Installed`, with digests in hex. The default stands for no model."""

    version: int = 0
    precision: str = ""
    digest: str = ""
    own_digest: str = ""


@dataclass(frozen=True, slots=True)
class _Entry:
    number: int
    at: float
    cause: str
    file: RunningFile

    def as_message(self, now: float) -> Installed:
        return Installed(
            number=self.number,
            age_s=min(max(now - self.at, 0.0), MAX_AGE_S),
            cause=self.cause,
            version=self.file.version,
            precision=self.file.precision,
            digest=bytes.fromhex(self.file.digest),
            own_digest=bytes.fromhex(self.file.own_digest),
        )


class InstallationLog:
    """The log in a folder of models. One thread adds to it, and any may read it."""

    def __init__(self, folder: Path) -> None:
        self._path = folder / INSTALLATIONS_FILE
        self._entries = _read(self._path)

    def add(self, file: RunningFile, cause: Cause) -> None:
        """Note that the device runs this file from now on, unless it did already."""
        last = self._entries[-1] if self._entries else None
        if file == self.newest:
            return
        now = time.time()
        number = last.number + 1 if last else int(now) + 1  # a new log must not continue a lost one by chance
        self._entries = (*self._entries, _Entry(number, now, cause, file))[-MAX_INSTALLATIONS:]
        with suppress(OSError):  # on a full disk, it is reported from memory
            write_atomic(self._path, json.dumps([asdict(entry) for entry in self._entries]).encode())

    @property
    def newest(self) -> RunningFile:
        return self._entries[-1].file if self._entries else RunningFile()

    def since(self, number: int) -> tuple[Installed, ...]:
        """Return the entries after this number, oldest first, and at least the newest."""
        entries = self._entries
        later = [entry for entry in entries if entry.number > number] or entries[-1:]
        now = time.time()
        return tuple(entry.as_message(now) for entry in later)


def _read(path: Path) -> tuple[_Entry, ...]:
    """A damaged log counts as empty, and so does one that no birth message could carry."""
    try:
        stored = json.loads(path.read_bytes())[-MAX_INSTALLATIONS:]
        entries = tuple(from_stored(_Entry, each, file=from_stored(RunningFile, each["file"])) for each in stored)
        for entry in entries:
            to_map(entry.as_message(time.time()))
    except (OSError, ValueError, TypeError, LookupError, ProtocolError):
        return ()
    return entries
