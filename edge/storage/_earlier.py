"""Keep a copy of the file that a command is about to replace (`protocol.cli._earlier`).

A new copy takes the place of the older ones that it makes unnecessary, so that copies do not pile up.
"""

import csv
import filecmp
import os
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from hashlib import file_digest
from pathlib import Path

from edge.storage._copies import copy_atomic
from edge.storage.files import write_atomic
from protocol.cli._earlier import copy_names, is_copy_name, kept_note
from protocol.cli._tables import excel_note

Notify = Callable[[str], object]


def keep_earlier(file: Path, notify: Notify, is_superseded: Callable[[Path], bool] = lambda _: False) -> Path | None:
    """Copy a file, if it has any content, and return the copy. `is_superseded` chooses the older copies to delete."""
    if not file.is_file() or not file.stat().st_size:
        return None
    for copy in _copies_of(file):
        if filecmp.cmp(copy, file, shallow=False) or is_superseded(copy):
            copy.unlink()
    copy = next(path for path in map(file.with_name, copy_names(file.stem, file.suffix)) if not os.path.lexists(path))
    copy_atomic(file, copy, lasting=True)
    notify(kept_note(file, copy))
    return copy


@contextmanager
def replacing_table(file: Path, notify: Notify) -> Iterator[None]:
    """The block writes a table. If somebody has typed or edited the one before it, that is kept for good."""
    unedited = _unedited_digests(file)
    for older in _copies_of(file) if unedited else ():
        if _digest(older) in unedited:  # an earlier release copied those too
            older.unlink()
    is_edited = file.is_file() and _digest(file) not in unedited
    copy = keep_earlier(file, lambda _: None) if is_edited else None
    is_written = False
    try:
        yield
        is_written = True
    finally:
        if is_written or copy is None:
            _note_unedited(file)
        if copy and is_written and not unedited and _has_all_rows(file, copy):  # an earlier release left no digests
            copy.unlink()
        elif copy:
            notify(kept_note(file, copy))


def write_table(file: Path, text: str, notify: Notify, *, excel: bool = False) -> None:
    """Write a whole table from `csv_text`."""
    with replacing_table(file, notify):
        write_atomic(file, BOM_UTF8 if excel else b"", text.encode(), mode=0o644)
    if not excel and not text.isascii():
        notify(excel_note(file))


def _copies_of(file: Path) -> list[Path]:
    return [
        path for path in file.parent.iterdir() if is_copy_name(path.name, file.stem, file.suffix) and path.is_file()
    ]


def _has_all_rows(table: Path, older: Path) -> bool:
    """Whether a table repeats all rows of an older one, perhaps with further columns."""
    with (
        suppress(OSError, ValueError, csv.Error),
        table.open(encoding="utf-8-sig", newline="") as new,
        older.open(encoding="utf-8-sig", newline="") as old,
    ):
        old_rows = csv.reader(old)
        columns = next(old_rows, [])
        missing = set(map(tuple, old_rows))
        new_rows = csv.DictReader(new)
        missing.difference_update(tuple(row.get(column) for column in columns) for row in new_rows)
        return not missing and set(columns) <= set(new_rows.fieldnames or ())
    return False


def _note_unedited(file: Path) -> None:
    if file.is_file():
        with suppress(OSError):  # without the record, the table counts as edited
            write_atomic(_record_of(file), _digest(file).encode(), mode=0o644, lasting=False)


def _record_of(table: Path) -> Path:
    return table.with_name(f".{table.name}.sha256")


def _unedited_digests(table: Path) -> list[str]:
    with suppress(OSError):
        return _record_of(table).read_text(encoding="ascii", errors="replace").split()
    return []


def _digest(file: Path) -> str:
    with file.open("rb") as content:
        return file_digest(content, "sha256").hexdigest()
