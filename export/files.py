"""Write state files atomically, as `edge.storage.files` does on devices. Outputs go through `protocol.files`."""

import os
from collections.abc import Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from protocol.cli.os_errors import naming
from protocol.cli.spelling import MODEL_FILE

LEARNED: Final = Path(MODEL_FILE)
"""Where `bitfleet learn` writes by default."""


def write_together(files: Mapping[Path, bytes], mode: int = 0o644) -> None:
    """Write several files in one folder.

    All files are written under temporary names before the first is renamed, so a full disk changes nothing.

    Raises:
        OSError: a file cannot be written; nothing is left behind.
    """
    with ExitStack() as undo:
        staged = {path: _stage(path, data, mode, undo) for path, data in files.items()}
        for path, temporary in staged.items():
            temporary.replace(path)
        for folder in {path.parent for path in files}:
            sync_folder(folder)


def _stage(path: Path, data: bytes, mode: int, undo: ExitStack) -> Path:
    with naming(path), NamedTemporaryFile(dir=path.parent, prefix=f".{path.name}.", delete=False) as file:
        temporary = Path(file.name)
        undo.callback(temporary.unlink, missing_ok=True)  # after the rename there is nothing left to remove
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    with suppress(OSError):  # FAT, exFAT and some network shares have no permissions
        temporary.chmod(mode)
    return temporary


def sync_folder(folder: Path) -> None:
    """Sync the folder, so that renames in it survive a power failure."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
