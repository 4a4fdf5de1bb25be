"""Keep a copy of the file that a command is about to replace (`protocol.cli._earlier`).

A new copy takes the place of the older ones that it makes unnecessary, so that copies do not pile up.
"""

import filecmp
import os
import shutil
from collections.abc import Callable
from contextlib import suppress
from hashlib import file_digest
from pathlib import Path
from typing import Final

from edge.storage.files import write_atomic
from protocol.cli._earlier import copy_names, is_copy_name, kept_note
from protocol.cli._tables import csv_bytes
from protocol.cli.os_errors import naming

Notify = Callable[[str], object]
_REMEMBERED: Final = 20
"""Earlier tables. One would do, except that the owner may move some away before the next is written."""


def keep_earlier(file: Path, notify: Notify, is_superseded: Callable[[Path], bool] = lambda _: False) -> Path | None:
    """Copy a file, if it has any content, and return the copy. `is_superseded` chooses the older copies to delete."""
    if not file.is_file() or not file.stat().st_size:
        return None
    older = [path for path in file.parent.iterdir() if is_copy_name(path.name, file.stem, file.suffix)]
    for copy in filter(Path.is_file, older):
        if filecmp.cmp(copy, file, shallow=False) or is_superseded(copy):
            copy.unlink()
    copy = next(path for path in map(file.with_name, copy_names(file.stem, file.suffix)) if not os.path.lexists(path))
    copy_atomic(file, copy)
    notify(kept_note(file, copy))
    return copy


def keep_table(file: Path, notify: Notify) -> None:
    """A table that somebody has typed or edited is kept for good, and an unedited one until it is replaced again."""
    unedited = _unedited_digests(file)
    keep_earlier(file, notify, lambda copy: _digest(copy) in unedited)


def note_unedited(file: Path) -> None:
    """Record that a command has written this table, beside the ones before it, which may be copies now."""
    if file.is_file():
        with suppress(OSError):  # without the record, the table counts as edited
            digests = [*_unedited_digests(file)[-_REMEMBERED:], _digest(file)]
            write_atomic(_record_of(file), "\n".join(digests).encode(), mode=0o644, lasting=False)


def write_table(file: Path, text: str, notify: Notify) -> None:
    """Write a whole table from `csv_text`."""
    keep_table(file, notify)
    write_atomic(file, csv_bytes(text), mode=0o644)
    note_unedited(file)


def copy_atomic(original: Path, target: Path) -> None:
    """Copy completely or not at all. The file keeps its time."""
    partial = target.with_name(f".{os.getpid()}.partial")
    status = original.stat()
    try:
        with naming(target):
            shutil.copyfile(original, partial)
            with suppress(PermissionError):  # only the user who mounted a card may set its times
                os.utime(partial, ns=(status.st_atime_ns, status.st_mtime_ns))
            partial.rename(target)
    except BaseException:
        with suppress(OSError):
            partial.unlink()
        raise


def _record_of(table: Path) -> Path:
    return table.with_name(f".{table.name}.sha256")


def _unedited_digests(table: Path) -> list[str]:
    with suppress(OSError):
        return _record_of(table).read_text(encoding="ascii", errors="replace").split()
    return []


def _digest(file: Path) -> str:
    with file.open("rb") as content:
        return file_digest(content, "sha256").hexdigest()
