"""Pictures that another program writes into a folder, or into one file again and again. Files are only read."""

import json
import logging
import time
from collections.abc import Collection, Mapping
from contextlib import suppress
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Final, NamedTuple
from zlib import crc32

from bitfleet.common.files.writing import write_atomic
from bitfleet.common.number_formats import plural
from bitfleet.datasets.class_folders import PICTURES, files_below
from bitfleet.edge.camera.connections import CameraError
from bitfleet.edge.camera.frames import MAX_BYTES, Frames, decode

log = logging.getLogger(__name__)


# --- Seen files ---
# Remembers which files of a camera's folder have been seen, also across a restart.
#
# The file has a JSON list on each line: first the folder's identity, then a line for each picture. Lines are appended,
# so that a picture costs a memory card one small write.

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


# --- New pictures ---


PAUSE_S: Final = 0.5
BUSY: Final = 0.1
"""The largest share of time spent scanning."""
RECENT_S: Final = 60.0
"""A file of this age is new even in an archive, or on a share that has just been mounted."""
_MOST_AT_ONCE: Final = 500
"""More pictures than this between two scans are an archive that was moved or mounted here."""


class Folder:
    """A picture is new when it arrives, whatever its time. What was seen is remembered in the file `memory`."""

    def __init__(self, path: Path, memory: Path | None = None) -> None:
        self._path = path
        self._seen = SeenFiles(memory)
        self._has_looked = False
        self._has_answer = False

    def frames(self) -> Frames:
        """Yield each new picture once it has stopped growing. Of old ones, only the newest is yielded, as old."""
        is_first = not (self._has_looked or self._seen.folder)
        self._has_looked = True
        before: dict[str, Version] = {}
        while True:
            began_s = time.monotonic()
            folder = _identity(self._path)
            now = _scan(self._path)
            due_s = time.monotonic() + max(PAUSE_S, (time.monotonic() - began_s) / BUSY)
            unseen = {name: version for name, version in now.items() if self._version_seen(name) != version}
            if folder != self._seen.folder and not self._recognizes(now):
                yield from self._pass_over(unseen if is_first else _not_recent(unseen))
            elif not (self._has_answer or unseen):
                yield from self._answer_with_newest(now)
            else:
                yield from self._arrivals(
                    {name: each for name, each in unseen.items() if before.get(name) == each}, now
                )
            if folder != self._seen.folder:
                self._seen.move_to(folder)
            self._seen.forget_gone(now)
            is_first = False
            before = unseen
            while time.monotonic() < due_s:
                yield None
                time.sleep(PAUSE_S)

    def _version_seen(self, name: str) -> Version | None:
        seen = self._seen.files.get(name)
        return seen.version if seen else None

    def _recognizes(self, files: Mapping[str, Version]) -> bool:
        """Whether a folder with another identity is the same share, mounted again."""
        return any((seen := self._version_seen(name)) and seen.stamp == each.stamp for name, each in files.items())

    def _pass_over(self, files: Mapping[str, Version]) -> Frames:
        self._seen.add({name: Seen(version) for name, version in files.items()})
        if files:
            log.info("camera.source has %s from earlier; only the newest is shown", plural(len(files), "picture"))
            yield from self._answer_with_newest(files)

    def _answer_with_newest(self, files: Mapping[str, Version]) -> Frames:
        latest_ns = time.time_ns() + RECENT_S * 1e9
        self._has_answer = True
        if files:
            name = max(files, key=lambda name: (files[name].modified_ns < latest_ns, files[name]))
            if (data := self._read(name)) is not None:
                self._seen.add({name: Seen(files[name], crc32(data))})
                yield partial(decode, data, is_old=True)

    def _arrivals(self, complete: Mapping[str, Version], present: Collection[str]) -> Frames:
        if not complete:
            return
        gone = {seen.version.stamp: seen for name, seen in self._seen.files.items() if name not in present}
        earlier = {name: self._seen.files.get(name) or gone.get(each.stamp) for name, each in complete.items()}
        alike = {name for name, seen in earlier.items() if seen and seen.version.stamp == complete[name].stamp}
        unread = {name: Seen(complete[name]) for name in alike if (seen := earlier[name]) and seen.checksum is None}
        self._seen.add(unread)
        late = _not_recent({name: version for name, version in complete.items() if name not in alike})
        archive = late if len(late) > _MOST_AT_ONCE else {}
        yield from self._pass_over(archive)
        for name in sorted(complete.keys() - unread.keys() - archive.keys(), key=lambda name: (complete[name], name)):
            if (data := self._read(name)) is None:
                continue
            checksum = crc32(data)
            self._seen.add({name: Seen(complete[name], checksum)})
            seen = earlier[name]
            if seen is None or seen.checksum != checksum:  # otherwise it was only touched or moved
                self._has_answer = True
                yield partial(decode, data)

    def _read(self, name: str) -> bytes | None:
        try:
            with (self._path / name).open("rb") as file:
                return file.read(MAX_BYTES)
        except FileNotFoundError:
            return None
        except OSError as error:
            if version := _version(self._path / name):  # so that it does not hold up the pictures after it
                self._seen.add({name: Seen(version, 0)})
            raise CameraError(f"a picture in camera.source: {error.strerror}") from None


def _not_recent(files: Mapping[str, Version]) -> dict[str, Version]:
    now_ns = time.time_ns()
    return {name: version for name, version in files.items() if abs(now_ns - version.modified_ns) > RECENT_S * 1e9}


def _identity(path: Path) -> str:
    try:
        found = (path.parent if path.is_file() else path).stat()
    except OSError:
        return ""
    return f"{found.st_dev}:{found.st_ino}"


def _scan(path: Path) -> dict[str, Version]:
    try:
        names = [""] if path.is_file() else files_below(path, partial(_fail_at, path))
        found = {name: _version(path / name) for name in names if not name or name.lower().endswith(PICTURES)}
    except OSError as error:
        raise CameraError(
            f"the folder in camera.source: {error.strerror}"
        ) from None  # it may be a URL without a scheme
    return {name: version for name, version in found.items() if version and version.size_bytes}


def _fail_at(path: Path, error: OSError) -> None:
    """Subfolders may come and go, but the folder itself must be readable."""
    if Path(error.filename) == path:
        raise error


def _version(file: Path) -> Version | None:
    try:
        found = file.stat()
    except OSError:
        return None
    return Version(found.st_mtime_ns, found.st_size, found.st_ctime_ns)
