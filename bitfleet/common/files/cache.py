"""Where the programs keep what takes long to make or to download, and when it expires.

The cache has a few areas, and each file or folder in an area is an entry. An entry is deleted when nothing has used it
for a week, but never while a running program holds it.
"""

import atexit
import fcntl
import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import gettempdir
from threading import RLock
from typing import Final

from bitfleet.common.files.writing import is_open_as, try_lock

VARIABLE: Final = "BITFLEET_CACHE"
OFF: Final = "off"
DAY_S: Final = 86_400
KEPT_S: Final = 7 * DAY_S
_MAX_HELD: Final = 64
"""Each takes a descriptor. A program that reads hundreds of zip files holds only the latest."""
_KEY: Final = f"*{'[0-9a-f]' * 64}*"


@dataclass(frozen=True)
class Area:
    """A subfolder of the cache.

    Attributes:
        name: that of the folder.
        pattern: finds its entries. Nothing else is deleted, since a user's own folder may have the same name.
        is_secret: other users must not even be able to read it.
    """

    name: str
    pattern: str
    is_secret: bool = False


NETWORKS: Final = Area("networks", _KEY)
WORK: Final = Area("learned", _KEY, is_secret=True)
LADDERS: Final = Area("ladders", "*/W*A*.onnx")
UNPACKED: Final = Area("unpacked-pictures", "*")
PACKAGES: Final = Area("flash-packages", "*")
_AREAS: Final = (NETWORKS, WORK, LADDERS, UNPACKED, PACKAGES)


class _Use:
    """What this process has done with the cache."""

    lock = RLock()
    held: Final[dict[Path, int]] = {}
    """Descriptors with a shared lock, by entry, the latest last."""
    expired_at_s: float | None = None


def is_cache_off() -> bool:
    return os.environ.get(VARIABLE) == OFF


def optional_folder(area: Area) -> Path | None:
    """For what only saves time. None if the cache is off, cannot be created, or is open to other users."""
    schedule_expiry()
    folder = _location(area)
    if folder is None:
        return None
    with suppress(OSError):
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    return folder if _is_private(folder, area) else None


def working_folder(area: Area) -> Path:
    """For what has to be on a disk. Without a usable cache, its entries last only while a program holds them.

    Raises:
        OSError: the system's temporary folder cannot be used either.
    """
    schedule_expiry()
    folder = _location(area)
    if folder is not None and _make_writable(folder):
        return folder
    folder = _stand_in(area)
    folder.mkdir(mode=0o700, exist_ok=True)
    if folder.is_symlink() or not _make_writable(folder):
        raise OSError(f"{folder} is not this user's own folder: set {VARIABLE} to one that is")
    return folder


def hold_entry(entry: Path) -> Path:
    """Create a folder in a `working_folder` if need be, and protect it from expiry while this program runs."""
    with _Use.lock:
        descriptor = _Use.held.pop(entry, None)
        while descriptor is None or not is_open_as(descriptor, entry):  # it may have been deleted just now
            if descriptor is not None:
                os.close(descriptor)
            entry.mkdir(mode=0o700, exist_ok=True)
            descriptor = _open_shared(entry)
        _Use.held[entry] = descriptor
        if len(_Use.held) > _MAX_HELD:
            os.close(_Use.held.pop(next(iter(_Use.held))))
    _note_use(entry)
    return entry


def release_entries() -> None:
    """The week of each held entry begins now."""
    with _Use.lock:
        while _Use.held:
            entry, descriptor = _Use.held.popitem()
            _note_use(entry)
            os.close(descriptor)


def schedule_expiry() -> None:
    """Delete expired entries when this program ends, and daily until then. At its start, it might still need them."""
    with _Use.lock:
        if _Use.expired_at_s is None:
            _Use.expired_at_s = time.time()
            atexit.register(delete_expired)
            atexit.register(release_entries)  # runs first
        elif abs(time.time() - _Use.expired_at_s) > DAY_S:
            _Use.expired_at_s = time.time()
            delete_expired()


def delete_expired(*areas: Area) -> None:
    """Clean these areas, or all. What cannot be deleted stays."""
    for area in areas or _AREAS:
        with suppress(OSError):
            for entry, kept_s in _entries(area):
                with suppress(OSError):
                    _delete_if_unused(entry, kept_s)


def _location(area: Area) -> Path | None:
    given = os.environ.get(VARIABLE)
    state = os.environ.get("STATE_DIRECTORY")
    if area is UNPACKED and state and given in {None, "", OFF}:  # the agent's service can write nowhere else
        return Path(state.partition(":")[0], area.name)
    if given == OFF:
        return None
    root = given or f"{os.environ.get('XDG_CACHE_HOME') or '~/.cache'}/bitfleet"
    with suppress(RuntimeError):  # the user has no home folder
        return Path(root, area.name).expanduser().absolute()
    return None


def _stand_in(area: Area) -> Path:
    """The name is fixed, so that an agent and its trainer find the same pictures."""
    return Path(gettempdir(), f"bitfleet-{os.getuid()}-{area.name}")


def _is_private(folder: Path, area: Area) -> bool:
    try:
        status = folder.stat()
    except OSError:
        return False
    forbidden = stat.S_IRWXG | stat.S_IRWXO if area.is_secret else stat.S_IWGRP | stat.S_IWOTH
    return stat.S_ISDIR(status.st_mode) and status.st_uid in {0, os.getuid()} and not status.st_mode & forbidden


def _make_writable(folder: Path) -> bool:
    """Create a folder, and close it to others. Return whether it is this user's, and can be written."""
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        status = folder.stat()
    except OSError:
        return False
    if status.st_uid != os.getuid() or not os.access(folder, os.W_OK):
        return False
    if status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        with suppress(OSError):  # FAT has no permissions
            folder.chmod(0o700)
    return True


def _open_shared(entry: Path) -> int | None:
    try:
        descriptor = os.open(entry, os.O_RDONLY | os.O_NOFOLLOW)
    except FileNotFoundError:
        return None
    with suppress(OSError):  # without locks, only the time of its last use protects an entry
        fcntl.flock(descriptor, fcntl.LOCK_SH)
    return descriptor


def _note_use(entry: Path) -> None:
    with suppress(OSError):
        if _age_s(entry) > DAY_S / 24:  # an agent looks for new pictures often, and its card wears out
            os.utime(entry)


def _entries(area: Area) -> Iterator[tuple[Path, int]]:
    """Yield each entry with the time for which it is kept."""
    stand_in = _stand_in(area)
    if not stand_in.is_symlink() and _is_private(stand_in, area):
        yield from ((entry, 0) for entry in list(stand_in.iterdir()))
    folder = _location(area)
    if folder is not None and folder.is_dir() and folder.stat().st_uid == os.getuid():
        names = {path.relative_to(folder).parts[0] for path in folder.glob(area.pattern)}
        yield from ((folder / name, KEPT_S) for name in names)


def _delete_if_unused(entry: Path, kept_s: int) -> None:
    if kept_s and _age_s(entry) < kept_s:
        return
    descriptor = os.open(entry, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    try:
        if not try_lock(descriptor, fcntl.LOCK_EX) or not is_open_as(descriptor, entry):
            return
        if entry.is_dir():  # if a kill leaves half of it, that must not pass for the whole
            shutil.rmtree(entry.rename(entry.with_name(f"expired-{time.time_ns()}")))
        else:
            entry.unlink()
    finally:
        os.close(descriptor)


def _age_s(entry: Path) -> float:
    return time.time() - entry.lstat().st_mtime
