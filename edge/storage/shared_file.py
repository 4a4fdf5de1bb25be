"""A file of the state folder that the agent, root and other users all write: in place, and under a lock.

It always belongs to the folder's owner, whoever has written it. Nobody waits long for its lock, since the holder may be
a command that its user has suspended.
"""

import errno
import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from bitfleet.edge.storage.files import owner_ids, set_aside
from bitfleet.edge.storage.permissions import WRITABLE, is_shared

WRITE_PATIENCE_S: Final = 10.0
"""The holder may be waiting for a slow card."""
READ_PATIENCE_S: Final = 0.5
"""After this, a reader goes ahead without the lock. It has to reject a damaged file anyway."""
_POLL_S: Final = 0.005
_FLAGS: Final = os.O_NOFOLLOW | os.O_NONBLOCK
_SHARED_MODE: Final = 0o666
"""Only the group of a shared folder can reach the file."""


@contextmanager
def reading(state_dir: Path, name: str) -> Iterator[int]:
    """Yield the file's descriptor. Raises OSError."""
    file = os.open(state_dir / name, os.O_RDONLY | _FLAGS)
    try:
        with suppress(TimeoutError):
            _lock(file, fcntl.LOCK_SH, READ_PATIENCE_S)
        yield file
    finally:
        os.close(file)


@contextmanager
def writing(state_dir: Path, name: str) -> Iterator[int]:
    """Like `reading`, but alone, and the file is created if it is missing."""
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
            if found.st_mode & 0o777 != _SHARED_MODE and name in WRITABLE and is_shared(state_dir):
                os.fchmod(file, _SHARED_MODE)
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
