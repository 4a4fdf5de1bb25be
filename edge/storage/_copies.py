"""Copy files so that a kill leaves no half of one, and recognize what a power cut has left of one."""

import errno
import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from protocol.cli.os_errors import naming

_TAIL_BYTES: Final = 64
_NO_SYNC: Final = frozenset({errno.EINVAL, errno.ENOTSUP, errno.EBADF})
"""How some shares say that they cannot sync a folder, or a file that is only open for reading."""


def copy_atomic(original: Path, target: Path, *, lasting: bool = False) -> None:
    """Copy completely or not at all; with `lasting`, also if the power fails. The file keeps its time."""
    partial = target.with_name(f".{os.getpid()}.partial")
    status = original.stat()
    try:
        with naming(target):
            shutil.copyfile(original, partial)
            with suppress(OSError):  # some shares cannot, and on a card only the user who mounted it may
                os.utime(partial, ns=(status.st_atime_ns, status.st_mtime_ns))
            if lasting:
                sync_path(partial)
            partial.rename(target)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise
    if lasting:
        sync_path(target.parent)


def sync_path(path: Path) -> None:
    """Wait until a file's content, or a folder's names, are on the disk."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        with naming(path):
            os.fsync(descriptor)
    except OSError as error:
        if error.errno not in _NO_SYNC:
            raise
    finally:
        os.close(descriptor)


def is_cut_short(copy: Path, original: Path) -> bool:
    """Whether a copy has only the beginning of its original, or nothing. Some file systems fill the rest with zeros."""
    if not copy.exists():  # the owner may be moving pictures already
        return False
    size = copy.stat().st_size
    if size >= original.stat().st_size:
        with copy.open("rb") as file:
            file.seek(max(0, size - _TAIL_BYTES))
            if any(file.read()):
                return False
    left = copy.read_bytes()
    whole = original.read_bytes()
    return left != whole and whole.startswith(left.rstrip(b"\0"))
