"""Write files atomically: temporary file, fsync, rename. `edge.storage.files` does the same on devices."""

import os
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import Final

from protocol.cli._earlier import copy_names, is_copy_name, is_export, kept_note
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


def keep_model(file: Path, notify: Callable[[str], object]) -> None:
    """Copy a model that an export is about to replace, unless it is an export too (`protocol.cli._earlier`)."""
    if file.suffix.lower() != ".onnx" or not file.is_file():
        return
    model = file.read_bytes()
    if not model or is_export(model):
        return
    older = (path for path in file.parent.iterdir() if is_copy_name(path.name, file.stem, file.suffix))
    same = (path for path in older if path.is_file() and path.read_bytes() == model)
    free = (path for path in map(file.with_name, copy_names(file.stem, file.suffix)) if not os.path.lexists(path))
    copy = next(same, None) or next(free)
    write_together({copy: model})
    notify(kept_note(file, copy))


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
