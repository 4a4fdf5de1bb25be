"""Pictures that another program writes into a folder, or into one file again and again. Files are only read."""

import logging
import time
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Final
from zlib import crc32

from bitfleet.common.number_formats import plural
from bitfleet.datasets.class_folders import PICTURES, files_below
from bitfleet.edge.camera.reasons import CameraError
from bitfleet.edge.camera.sources.frames import MAX_BYTES, Frames, decode
from bitfleet.edge.camera.sources.seen_files import Seen, SeenFiles, Version

log = logging.getLogger(__name__)

PAUSE_S: Final = 0.5
BUSY: Final = 0.1
"""The largest share of time spent scanning."""
RECENT_S: Final = 60.0
"""A file of this age is new even in an archive, or on a share that has just been mounted."""
_MOST_AT_ONCE: Final = 500
"""More pictures than this between two scans are an archive that was moved or mounted here."""

Stamp = tuple[int, int]
"""A file's modification time in nanoseconds, and its size."""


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
