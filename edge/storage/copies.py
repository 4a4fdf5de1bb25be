"""Copy files so that a kill leaves no half of one, and recognize what a power cut has left of one."""

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import sync_path
from bitfleet.common.os_errors import naming

_TAIL_BYTES: Final = 64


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
