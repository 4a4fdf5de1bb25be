"""Temporary folders that do not outlast a kill or a power cut for good: the next one removes them."""

import fcntl
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory, gettempdir
from typing import Final

_PREFIX: Final = "bitfleet-"
_SUFFIX: Final = ".scratch"
_NEW_S: Final = 60.0
"""An empty folder of this age may be about to be locked."""


@contextmanager
def temporary_folder(parent: Path | None = None) -> Iterator[Path]:
    """Yield a new folder, which is locked while it is in use. First remove those whose process is gone."""
    remove_abandoned(Path(parent or gettempdir()))
    with ExitStack() as lock, TemporaryDirectory(_SUFFIX, _PREFIX, parent, ignore_cleanup_errors=True) as name:
        with suppress(OSError):  # on a file system without locks, nothing counts as abandoned
            lock.enter_context(_locked(Path(name)))
        yield Path(name)


def remove_abandoned(parent: Path) -> None:
    """Remove the temporary folders whose process is gone."""
    for folder in parent.glob(f"{_PREFIX}*{_SUFFIX}"):
        with suppress(OSError):
            _remove_if_abandoned(folder)


def _remove_if_abandoned(folder: Path) -> None:
    found = folder.lstat()
    is_new = abs(time.time() - found.st_mtime) < _NEW_S and not any(folder.iterdir())
    if found.st_uid == os.getuid() and not is_new:
        with _locked(folder):
            shutil.rmtree(folder, ignore_errors=True)


@contextmanager
def _locked(folder: Path) -> Iterator[None]:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)
