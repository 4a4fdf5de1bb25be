"""Remembers which files of a camera's folder have been seen, also across a restart.

The file has a JSON list on each line: first the folder's identity, then a line for each picture. Lines are appended, so
that a picture costs a memory card one small write.
"""

import json
from collections.abc import Collection
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple

from bitfleet.common.files.writing import write_atomic

MOST_GONE: Final = 10_000
"""Files that have disappeared are remembered up to this many, since a part of the folder may only be unmounted."""


class Version(NamedTuple):
    """What tells a file from the one that it replaces. A share that is mounted again may change `changed_ns`."""

    modified_ns: int
    size_bytes: int
    changed_ns: int

    @property
    def stamp(self) -> tuple[int, int]:
        return self.modified_ns, self.size_bytes


class Seen(NamedTuple):
    """A file's version, and its CRC-32 if it was read."""

    version: Version
    checksum: int | None = None


class SeenFiles:
    """The files by name, oldest first, and the identity of their `folder`. Without `path`, nothing is stored."""

    def __init__(self, path: Path | None) -> None:
        self.folder = ""
        self.files: dict[str, Seen] = {}
        self._path = path
        self._lines = 0
        self._is_stored = False
        if path is not None:
            with suppress(OSError, ValueError, TypeError), path.open("rb") as file:  # a power cut may damage its end
                (self.folder,) = json.loads(file.readline())
                for name, modified_ns, size_bytes, changed_ns, checksum in map(json.loads, file):
                    self.files[name] = Seen(Version(modified_ns, size_bytes, changed_ns), checksum)
                    self._lines += 1
                self._is_stored = True

    def move_to(self, folder: str) -> None:
        self.folder = folder
        self._rewrite()

    def add(self, files: dict[str, Seen]) -> None:
        for name, seen in files.items():
            self.files.pop(name, None)
            self.files[name] = seen
        self._lines += len(files)
        if not self._is_stored or self._lines > 2 * len(self.files) + MOST_GONE:
            self._rewrite()
        elif self._path is not None and files:
            self._is_stored = False
            with suppress(OSError):  # a full disk must not stop the camera
                with self._path.open("ab") as file:
                    file.write(_encode(files))
                self._is_stored = True

    def forget_gone(self, present: Collection[str]) -> None:
        """Forget the oldest files that are not `present`, if there are many. An empty folder may be unmounted."""
        if present and len(self.files) > len(present) + 2 * MOST_GONE:
            gone = (name for name in self.files if name not in present)
            for name in list(islice(gone, len(self.files) - len(present) - MOST_GONE)):
                del self.files[name]

    def _rewrite(self) -> None:
        self._lines = len(self.files)
        self._is_stored = self._path is None
        if self._path is not None:
            with suppress(OSError):
                write_atomic(self._path, json.dumps([self.folder]).encode() + b"\n", _encode(self.files))
                self._is_stored = True


def _encode(files: dict[str, Seen]) -> bytes:
    return "".join(json.dumps([name, *seen.version, seen.checksum]) + "\n" for name, seen in files.items()).encode()
