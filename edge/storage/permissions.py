"""Lets a group of users run a device's model, while the rest of the agent's state folder stays private.

A *shared* state folder has mode 0710: its group may enter it, and nobody else. Everything inside belongs to the agent's
user and to the agent's own group, so the permissions for "others" are what those users get. They can read the model,
and change the content of two files. They cannot create, rename or remove anything, so no file of theirs can be in the
agent's way.
"""

import errno
import fcntl
import grp
import json
import os
import pwd
import stat
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, fields
from enum import IntEnum
from pathlib import Path
from typing import Any, Final

from bitfleet.edge.storage.files import (
    CAMERA_FOLDER,
    FORMAT_FILE,
    MODELS_FOLDER,
    PUBLIC_FOLDER,
    WORK_FOLDER,
    owner_ids,
    set_aside,
    write_public,
)
from bitfleet.protocol.errors import ExpectedError

USERS_GROUP: Final = "bitfleet-users"
"""Not the agent's own group, which can read the passwords in the settings."""
SHARED_MODE: Final = 0o710
ACCOUNT_FILE: Final = f"{CAMERA_FOLDER}/account"
"""The camera's service may write to no other part of the state folder."""
HISTORY_FILE: Final = "measured.json"
IN_USE_FILE: Final = f"{WORK_FOLDER}/backend.json"
CHOICES_FILE: Final = f"{WORK_FOLDER}/kernels.json"
ENGINES_FOLDER: Final = f"{WORK_FOLDER}/engines"

WRITABLE: Final = (ACCOUNT_FILE, HISTORY_FILE)
_READABLE: Final = (MODELS_FOLDER, PUBLIC_FOLDER, ENGINES_FOLDER, IN_USE_FILE, CHOICES_FILE, FORMAT_FILE)
_ON_THE_WAY: Final = (WORK_FOLDER, CAMERA_FOLDER)
"""Users pass through these folders, but cannot list them."""


class Access(IntEnum):
    """What this process may do with a state folder."""

    NONE = 0
    USER = 1
    FULL = 2


class NoAccess(ExpectedError):
    """The state folder belongs to another user. The message says how to get access."""


def access_to(state_dir: Path) -> Access:
    if os.access(state_dir, os.R_OK) or not os.access(state_dir, os.F_OK):
        return Access.FULL
    return Access.USER if os.access(state_dir, os.X_OK) else Access.NONE


def require_access(state_dir: Path, needed: Access) -> None:
    """Raises NoAccess."""
    if access_to(state_dir) >= needed:
        return
    if needed is Access.FULL:
        raise NoAccess(f"this command needs the agent's private files in {state_dir}: run it with sudo")
    raise NoAccess(f"you may not use the agent in {state_dir}: {how_to_get_access(state_dir)}")


def how_to_get_access(path: Path) -> str:
    """Say how this user gets the rights of the group that `path` belongs to."""
    with suppress(OSError, KeyError):
        found = path.stat()
        group = grp.getgrgid(found.st_gid)
        user = pwd.getpwuid(os.getuid()).pw_name
        if found.st_mode & stat.S_IRWXG and user in group.gr_mem:
            return f"log in again, since this session began before you joined the group {group.gr_name}"
        if found.st_mode & stat.S_IRWXG:
            return f"join the group {group.gr_name} with 'sudo usermod -aG {group.gr_name} {user}', and log in again"
    return "use sudo"


def is_shared(state_dir: Path) -> bool:
    try:
        return state_dir.stat().st_mode & 0o777 == SHARED_MODE
    except OSError:
        return False


def keep_new_files_private(state_dir: Path) -> None:
    """Whatever this process creates from now on is closed to the users of a shared folder."""
    if is_shared(state_dir):
        os.umask(os.umask(0o077) | stat.S_IRWXO)


def list_outer_entries(state_dir: Path) -> list[Path]:
    """List the files and folders that users could reach by name. Links are left out."""
    folders = [state_dir, *(state_dir / name for name in _ON_THE_WAY)]
    real = [folder for folder in folders if folder.is_dir() and (folder == state_dir or not folder.is_symlink())]
    return [entry for folder in real for entry in folder.iterdir() if not entry.is_symlink()]


def close_private_files(state_dir: Path) -> list[Path]:
    """Close all that users do not need. Returns what stays open, because it has another owner."""
    needed = {state_dir / name for name in (*WRITABLE, *_READABLE, *_ON_THE_WAY)}
    still_open = []
    for entry in set(list_outer_entries(state_dir)) - needed:
        try:
            _change_mode(entry, remove=stat.S_IRWXO)
        except FileNotFoundError:  # a running agent or camera has removed it
            continue
        except PermissionError:
            still_open.append(entry)
    return sorted(still_open)


def open_model_files(state_dir: Path) -> None:
    """Let users read what it takes to run the model. Later files are opened by those who write them."""
    for name in (*_ON_THE_WAY, MODELS_FOLDER, PUBLIC_FOLDER):
        (state_dir / name).mkdir(exist_ok=True, mode=0o700)
    for name in _ON_THE_WAY:
        _change_mode(state_dir / name, add=0o011, remove=0o006)
    for name in _READABLE:
        make_readable(state_dir / name)


def make_readable(path: Path) -> None:
    """Open a file, or a folder with all that is in it, to the users of a shared state folder."""
    for each in (path, *path.rglob("*")):
        with suppress(FileNotFoundError):
            _change_mode(each, add=0o055 if each.is_dir() else 0o044, remove=stat.S_IWOTH)


def _change_mode(path: Path, *, add: int = 0, remove: int = 0) -> None:
    before = path.stat().st_mode & 0o777
    after = before & ~remove | add
    if after != before:  # each call writes to the card
        path.chmod(after)


# --- Files that the agent, root and other users all write ---
# They are written in place, and under a lock. They always belong to the folder's owner, whoever has written them.
# Nobody waits long for a lock, since the holder may be a command that its user has suspended.

WRITE_PATIENCE_S: Final = 10.0
"""The holder may be waiting for a slow card."""
READ_PATIENCE_S: Final = 0.5
"""After this, a reader goes ahead without the lock. It has to reject a damaged file anyway."""
_POLL_S: Final = 0.005
_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK
_WRITABLE_MODE: Final = 0o666
"""Only the group of a shared folder can reach the file."""


@contextmanager
def locked_for_reading(state_dir: Path, name: str) -> Iterator[int]:
    """Yield the file's descriptor. Raises OSError."""
    file = os.open(state_dir / name, os.O_RDONLY | _FLAGS)
    try:
        with suppress(TimeoutError):
            _lock(file, fcntl.LOCK_SH, READ_PATIENCE_S)
        yield file
    finally:
        os.close(file)


@contextmanager
def locked_for_writing(state_dir: Path, name: str) -> Iterator[int]:
    """Like `locked_for_reading`, but alone, and the file is created if it is missing."""
    file = _open_for_writing(state_dir, name)
    try:
        _lock(file, fcntl.LOCK_EX, WRITE_PATIENCE_S)
        yield file
    finally:
        os.close(file)


def create_shared_files(state_dir: Path) -> None:
    """Users cannot create them."""
    for name in WRITABLE:
        os.close(_open_for_writing(state_dir, name))


def _open_for_writing(state_dir: Path, name: str) -> int:
    path = state_dir / name
    owner, group = owner_ids(state_dir)
    with suppress(FileExistsError):
        path.parent.mkdir(mode=0o700)
        if os.geteuid() == 0:
            os.chown(path.parent, owner, group, follow_symlinks=False)
    if os.geteuid() == owner and _is_foreign(path):
        set_aside(path)
    file = os.open(path, os.O_RDWR | os.O_CREAT | _FLAGS, 0o600)
    with suppress(OSError):  # users may not do this, and some file systems have no owners
        found = os.fstat(file)
        if path.parent.stat().st_uid == owner and found.st_nlink == 1:  # or a link has led elsewhere
            if found.st_uid != owner:
                os.fchown(file, owner, group)
            if found.st_mode & 0o777 != _WRITABLE_MODE and name in WRITABLE and is_shared(state_dir):
                os.fchmod(file, _WRITABLE_MODE)
    return file


def _is_foreign(path: Path) -> bool:
    """Whether root has left the file, as earlier releases did."""
    return path.exists() and path.stat().st_uid != os.geteuid() and not os.access(path, os.R_OK | os.W_OK)


def _lock(file: int, kind: int, patience_s: float) -> None:
    give_up_s = time.monotonic() + patience_s
    while True:
        with suppress(BlockingIOError):
            return fcntl.flock(file, kind | fcntl.LOCK_NB)
        if time.monotonic() >= give_up_s:
            raise TimeoutError(errno.ETIMEDOUT, "another program keeps it locked")
        time.sleep(_POLL_S)


# --- What the agent tells the users, who can read neither its settings nor its key ---

_SETTINGS_FILE: Final = f"{PUBLIC_FOLDER}/settings.json"
_FLEET_FILE: Final = f"{PUBLIC_FOLDER}/fleet.json"
PUBLIC_SETTINGS: Final = (
    "aggregator",
    "data",
    "device",
    "idle_w",
    "max_latency_ms",
    "max_temperature_c",
    "meter",
    "metered_mb_per_month",
    "provider",
    "sleep_s",
    "threads",
)
"""None of these names a program, because the agent must not choose what its users run."""


@dataclass(frozen=True, slots=True)
class FleetContact:
    """All that it takes to ask the aggregator for the ladder's files. The key and the signature are in hex.

    Attributes:
        ladder_signature: the device's signature of that request, which allows no other.
    """

    url: str
    fleet: str
    device: str
    server_key: str
    ladder_signature: str


def write_public_settings(state_dir: Path, values: Mapping[str, Any]) -> None:
    write_if_changed(state_dir / _SETTINGS_FILE, json.dumps(values, indent=1, default=str).encode())


def read_public_settings(state_dir: Path) -> dict[str, Any]:
    """Return none if the file is missing or damaged."""
    values = _read_json(state_dir / _SETTINGS_FILE)
    return {key: values[key] for key in PUBLIC_SETTINGS if key in values}


def write_contact(state_dir: Path, contact: FleetContact) -> None:
    write_if_changed(state_dir / _FLEET_FILE, json.dumps(asdict(contact), indent=1).encode())


def read_contact(state_dir: Path) -> FleetContact | None:
    """Return None before the device has joined."""
    values = _read_json(state_dir / _FLEET_FILE)
    with suppress(KeyError):
        return FleetContact(*(str(values[each.name]) for each in fields(FleetContact)))
    return None


def write_if_changed(path: Path, data: bytes) -> None:
    """A device that sleeps starts its agent many times a day."""
    with suppress(FileNotFoundError):
        if path.read_bytes() == data:
            return
    write_public(path, data)


def _read_json(path: Path) -> dict[str, Any]:
    try:
        return dict(json.loads(path.read_bytes()))
    except (OSError, ValueError, TypeError):
        return {}
