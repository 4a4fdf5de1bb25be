"""Replace a file whole or write it in place, and keep other commands from writing it meanwhile.

A new file is written as `.NAME.partial`, and renamed when it is complete. Its writer holds a lock on it, or on the file
itself if it writes in place. The kernel releases the lock of a killed writer, and the next one deletes what it left.
"""

import errno
import fcntl
import io
import os
import shutil
import stat
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, BinaryIO, Final
from zlib import crc32

from bitfleet.common.files.formats import OutputError
from bitfleet.common.os_errors import naming

ANYONE: Final = 0o666
OWNER_ONLY: Final = 0o600
"""The most that a file's mode may allow."""
_MAX_NAME_BYTES: Final = 240
"""File systems allow 255, and a partial file's name is longer than the output's."""
_WAIT_S: Final = 60.0
"""For another writer of the same file. A slow card takes half as long for the largest model."""
_POLL_S: Final = 0.01
_NO_SYNC: Final = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EBADF})
"""How some shares say that they cannot sync a folder, or a file that is only open for reading. Pipes say so too."""


class Busy(OutputError):
    """Another command is writing the file."""

    def __init__(self, path: Path) -> None:
        super().__init__(f"{path}: another command is writing this file: wait for it, or choose another name")


class _NamedFile(io.FileIO):
    """A failed write names the output, even if it happens among the caller's other work."""

    def __init__(self, descriptor: int, path: Path) -> None:
        super().__init__(descriptor, "w")
        self.name = str(path)

    def write(self, data: Any) -> int:
        with naming(self.name):
            return super().write(data)


@contextmanager
def buffered(descriptor: int, path: Path) -> Iterator[BinaryIO]:
    """Write to a descriptor, and close it after the block."""
    file = io.BufferedWriter(_NamedFile(descriptor, path))
    try:
        yield file
    except BaseException:
        with suppress(OSError):  # it would hide the first error
            file.close()
        raise
    with naming(path):
        file.close()


class Replacement:
    """A file that is being written beside the one that it will replace."""

    def __init__(self, path: Path, file: BinaryIO, *, lasting: bool) -> None:
        self._path = path
        self.file = file
        self._lasting = lasting

    def read(self) -> bytes:
        """Return what was written. On an SMB share, the lock would block a second descriptor."""
        self.file.flush()
        return os.pread(self.file.fileno(), os.fstat(self.file.fileno()).st_size, 0)

    def commit(self) -> None:
        self.file.flush()
        if self._lasting:
            sync_descriptor(self.file.fileno(), self._path)
        partial = partial_file(self._path)
        with naming(self._path):
            try:
                if not self._lasting:
                    self._path.unlink(missing_ok=True)  # ext4 would flush immediately when renaming over a file
                partial.replace(self._path)
            except OSError as error:
                if error.errno != errno.EBUSY:
                    raise
                shutil.copyfile(partial, self._path)  # a single file that is mounted into a container
        if self._lasting:
            with suppress(PermissionError):  # a drop folder can be written, but not read
                sync_path(self._path.parent)


@contextmanager
def replacing(path: Path, mode: int, *, lasting: bool = True) -> Iterator[Replacement]:
    """Unless the block commits it, the replacement is deleted. `path` must not be a link. Raises Busy."""
    with _reserved(path, _first_mode(path, mode)) as file:
        if _is_locked(path):
            raise Busy(path)
        _inherit_permissions(file, path, mode)
        yield Replacement(path, file, lasting=lasting)


def write_atomic(
    path: Path, *pieces: bytes | memoryview, mode: int = OWNER_ONLY, lasting: bool = True, ignores_umask: bool = False
) -> None:
    """Replace one of our own files with the concatenated `pieces`, after any other writer has finished.

    Without `lasting` there is no fsync. The file is then complete or missing after a kill, but may be damaged by a
    power cut. An OSError, such as a full disk, changes nothing and leaves nothing behind.
    """
    for _ in range(round(_WAIT_S / _POLL_S)):
        with suppress(Busy), _reserved(path, mode) as file:
            if ignores_umask:
                with suppress(OSError):  # some file systems have no permissions
                    os.fchmod(file.fileno(), mode)
            file.writelines(pieces)
            Replacement(path, file, lasting=lasting).commit()
            return
        time.sleep(_POLL_S)
    raise OSError(errno.EBUSY, "another process is writing this file", str(path))


@contextmanager
def in_place(path: Path, mode: int) -> Iterator[BinaryIO]:
    """Open and lock a file, and leave its content. This needs no rights after the start. Raises Busy."""
    with buffered(os.open(path, os.O_WRONLY | os.O_CREAT, mode), path) as file:
        if not try_lock(file.fileno(), fcntl.LOCK_EX) or _is_locked(partial_file(path)):
            raise Busy(path)
        if not is_open_as(file.fileno(), path):  # it was replaced just now
            raise Busy(path)
        with suppress(OSError):
            os.fchmod(file.fileno(), os.fstat(file.fileno()).st_mode & mode)
        yield file


def require_idle(path: Path) -> None:
    if _is_locked(path) or _is_locked(partial_file(path)):
        raise Busy(path)


def partial_file(path: Path) -> Path:
    name = os.fsencode(path.name)
    return path.with_name(f".{path.name if len(name) <= _MAX_NAME_BYTES else crc32(name)}.partial")


def sync_path(path: Path) -> None:
    """Wait until a file's content, or a folder's names, are on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        sync_descriptor(descriptor, path)
    finally:
        os.close(descriptor)


def sync_descriptor(descriptor: int, path: Path) -> None:
    try:
        with naming(path):
            os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _NO_SYNC:
            raise


@contextmanager
def _reserved(path: Path, mode: int) -> Iterator[BinaryIO]:
    """Create and lock the partial file. It is always a new one, which no other user can have opened before."""
    partial = partial_file(path)
    _remove_abandoned(partial)
    try:
        with naming(path):
            descriptor = os.open(partial, os.O_RDWR | os.O_CREAT | os.O_EXCL, mode)
    except FileExistsError:
        raise Busy(path) from None
    with buffered(descriptor, path) as file:
        if not try_lock(descriptor, fcntl.LOCK_EX) or not is_open_as(descriptor, partial):  # taken for an abandoned one
            raise Busy(path)
        try:
            yield file
        finally:
            if is_open_as(descriptor, partial):
                with suppress(OSError):
                    partial.unlink()


def _remove_abandoned(partial: Path) -> None:
    access = os.O_RDWR if os.access(partial, os.W_OK) else os.O_RDONLY  # NFS locks only what is open for writing
    try:
        descriptor = os.open(partial, access | os.O_NOFOLLOW | os.O_NONBLOCK)
    except (FileNotFoundError, NotADirectoryError):
        return
    try:
        if try_lock(descriptor, fcntl.LOCK_EX) and is_open_as(descriptor, partial):
            partial.unlink()
    finally:
        os.close(descriptor)


def _first_mode(path: Path, mode: int) -> int:
    """The replacement of a private file is private from the start."""
    return path.stat().st_mode & mode if path.exists() else mode


def _inherit_permissions(file: BinaryIO, path: Path, mode: int) -> None:
    """FAT and some shares have no permissions, and only root may give a file away."""
    with suppress(OSError):
        before = path.stat()
        os.fchmod(file.fileno(), stat.S_IMODE(before.st_mode) & mode)
        if mode != OWNER_ONLY:  # whoever has put a file there must not get the secret
            os.fchown(file.fileno(), before.st_uid if os.geteuid() == 0 else -1, before.st_gid)


def try_lock(descriptor: int, kind: int) -> bool:
    """Return False only if another holds the lock. Some network shares have no locks."""
    try:
        fcntl.flock(descriptor, kind | fcntl.LOCK_NB)
    except OSError as error:
        return not isinstance(error, BlockingIOError)
    return True


def _is_locked(path: Path) -> bool:
    """Whether a writer holds the lock. A process that runs a model holds a shared one, which does not count."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        return not try_lock(descriptor, fcntl.LOCK_SH)
    finally:
        os.close(descriptor)


def is_open_as(descriptor: int, path: Path) -> bool:
    try:
        return os.path.samestat(os.fstat(descriptor), path.lstat())
    except OSError:
        return False


def close_to_others(path: Path) -> bool:
    """Restrict a file or folder to its owner. Return False if it has another owner, is on FAT, or is /tmp."""
    mode = path.stat().st_mode
    if mode & 0o077 and not mode & stat.S_ISVTX:
        with suppress(OSError):
            path.chmod(mode & 0o700)
    return not path.stat().st_mode & 0o077
