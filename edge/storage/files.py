"""The layout of the state folder, its owner and its lock, and changes to it that survive a power cut."""

import errno
import fcntl
import grp
import json
import math
import os
import pwd
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from hashlib import file_digest
from pathlib import Path
from typing import TYPE_CHECKING, Final, TypeVar

from bitfleet.common.files.writing import sync_path, write_atomic
from bitfleet.common.os_errors import naming, without_locks
from bitfleet.protocol.errors import ExpectedError
from bitfleet.protocol.stored import from_stored

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

INSTALLED_STATE: Final = Path("/var/lib/bitfleet-edge")
"""The state folder of the service `bitfleet-edge`."""
INSTALLED_SETTINGS: Final = Path("/etc/bitfleet/edge.toml")
CAMERA_FOLDER: Final = "camera"
CAMERA_PICTURES: Final = f"{CAMERA_FOLDER}/pictures"
"""Where a camera keeps its pictures if `data` is not set."""
VISITED_FILE: Final = "visited"
"""In the camera's folder. It is touched while the page is in use, which keeps a sleeping device awake."""
FORMAT_FILE: Final = "format"
FORMAT: Final = 1
"""The newest format that this version reads. Only formats above 1 are written to `FORMAT_FILE`."""
HELPER_FOLDER: Final = "helper"
JOURNAL_FILE: Final = "journal"
MEMBERSHIP_FILE: Final = "membership.json"
MODELS_FOLDER: Final = "models"
PAGE_BYTES: Final = 4096
PUBLIC_FOLDER: Final = "public"
"""What the agent tells the users of a shared state folder (`permissions`)."""
WORK_FOLDER: Final = "work"
BACKGROUND_FOLDER: Final = f"{WORK_FOLDER}/background"
"""The downloads and the outbox of training in the background."""
HELD_OUT_FILE: Final = "held_out"
"""In the work folder: the held-out classifiers of the installed model (`held_out_files`)."""
FLEET_FOLDERS: Final = ("arriving", "downloads", MODELS_FOLDER, "outbox", PUBLIC_FOLDER, "residuals", WORK_FOLDER)
"""Removed when the device leaves the fleet."""


class AlreadyRunning(ExpectedError):
    """Another agent is using the same folder."""


def state_format(state_dir: Path) -> int:
    try:
        return int((state_dir / FORMAT_FILE).read_text(encoding="utf-8"))
    except (OSError, ValueError):
        return 1


def write_public(path: Path, *pieces: bytes | memoryview) -> None:
    """Like `write_atomic`, for a file that the users of a shared state folder need (`permissions`)."""
    write_atomic(path, *pieces, mode=0o644, ignores_umask=True)


def write_over(spare: Path, path: Path, data: bytes) -> bool:
    """Turn the file `spare` into `path`, writing only the pages in which it differs from `data`.

    Returns False if there is no such file, or if something else is using it. `path` appears only when it is complete.
    """
    try:
        file = spare.open("r+b", buffering=0)
    except OSError:
        return False
    with naming(path), file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)  # processes that map it hold a shared lock
        except OSError:
            return False
        if os.fstat(file.fileno()).st_nlink > 1:
            return False
        for at in range(0, len(data), PAGE_BYTES):
            page = data[at : at + PAGE_BYTES]
            if os.pread(file.fileno(), len(page), at) != page and os.pwrite(file.fileno(), page, at) < len(page):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        file.truncate(len(data))
        os.fsync(file.fileno())
        spare.replace(path)
    sync_path(path.parent)
    return True


def has_digest(path: Path, digest: str) -> bool:
    try:
        with path.open("rb") as file:
            return file_digest(file, "sha256").hexdigest() == digest
    except OSError:
        return False


def remove(path: Path) -> None:
    """Remove `path` durably, if it exists."""
    path.unlink(missing_ok=True)
    sync_path(path.parent)


def set_aside(path: Path) -> Path:
    """Rename a damaged file for inspection, and return its new path."""
    aside = path.with_name(f"{path.name}.damaged")
    path.replace(aside)
    sync_path(path.parent)
    return aside


def owner_ids(folder: Path) -> tuple[int, int]:
    """Return the folder's owner, and that user's own group. A shared folder belongs to another group."""
    found = folder.stat()
    try:
        return found.st_uid, pwd.getpwuid(found.st_uid).pw_gid
    except KeyError:  # a container's volume may belong to a user without an account
        return found.st_uid, found.st_gid


def act_as_owner(folder: Path, group: str = "") -> None:
    """When run as root, switch to the folder's owner, who could not read files created by root, and add a group."""
    if os.geteuid() == 0 and folder.is_dir() and folder.stat().st_uid != 0:
        owner, own_group = owner_ids(folder)
        try:
            os.initgroups(pwd.getpwuid(owner).pw_name, own_group)
        except KeyError:
            os.setgroups([])
        os.setgid(own_group)
        with suppress(KeyError):
            os.setgroups([*os.getgroups(), grp.getgrnam(group).gr_gid])
        os.setuid(owner)


@contextmanager
def exclusive_lock(lock: Path) -> Iterator[None]:
    """Hold `lock` inside the block. The kernel releases it even if the process is killed. Raises AlreadyRunning."""
    with lock.open("wb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError as error:
            advice = "stop it, or give this one its own --state"
            if lock.parent == INSTALLED_STATE:
                advice = "stop it first, with 'sudo systemctl stop bitfleet-edge'"
            raise AlreadyRunning(f"{lock.parent}: another agent is running here; {advice}") from error
        except OSError as error:
            raise OSError(without_locks(lock.parent, error)) from error
        yield


# --- Small records, whose loss only makes a device more cautious ---

Numbers = TypeVar("Numbers", bound="DataclassInstance")


def load_numbers(path: Path, kind: type[Numbers]) -> Numbers | None:
    """Read a record of numbers and flags. None if it is missing or damaged."""
    with suppress(OSError, ValueError, TypeError, AttributeError, OverflowError):
        values = json.loads(path.read_bytes())
        if all(map(math.isfinite, values.values())):
            return from_stored(kind, values)
    return None


def save_numbers(path: Path, record: "DataclassInstance") -> None:
    """Write a record, unless the disk is full or read-only."""
    with suppress(OSError):
        write_atomic(path, json.dumps(asdict(record)).encode())
