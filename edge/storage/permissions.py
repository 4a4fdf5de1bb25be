"""Lets a group of users run a device's model, while the rest of the agent's state folder stays private.

A *shared* state folder has mode 0710: its group may enter it, and nobody else. Everything inside belongs to the agent's
user and to the agent's own group, so the permissions for "others" are what those users get. They can read the model,
and change the content of two files. They cannot create, rename or remove anything, so no file of theirs can be in the
agent's way.
"""

import grp
import os
import pwd
import stat
from contextlib import suppress
from enum import IntEnum
from pathlib import Path
from typing import Final

from bitfleet.edge.storage.files import CAMERA_FOLDER, FORMAT_FILE, MODELS_FOLDER, PUBLIC_FOLDER, WORK_FOLDER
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
