"""Keep a copy of the work in a file that is about to be replaced.

Work is a table that somebody has edited, or a model, unless an export replaces an export. The rest can be made again.
A new copy takes the place of the older ones that it makes unnecessary, so that copies do not pile up.
"""

import csv
import filecmp
import os
import re
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from hashlib import file_digest
from itertools import count
from pathlib import Path
from typing import Final

from bitfleet.common.files.formats import OutputError
from bitfleet.common.files.writing import ANYONE, replacing
from bitfleet.protocol.classifier.learned import LEARNED_ACCURACY, supersedes
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ProtocolError

Notify = Callable[[str], object]

_ONNX_START: Final = b"\x08"
"""An ONNX file begins with the number of its format."""
_MAX_MODEL_BYTES: Final = 1 << 30
"""Far more than any model that bitfleet writes. A larger file is not read."""


def keep_model(file: Path, read_new: Callable[[], bytes], notify: Notify, *, is_onnx: bool) -> None:
    """Copy a model that is about to be replaced. If the new file `is_onnx`, even another program's file is kept."""
    if not _has_content(file):
        return
    facts = _facts_of_file(file)
    if not (is_onnx or facts):
        return
    new = read_new()
    if _is_export(facts) and _is_export(_facts_of(new)):
        return
    if file.stat().st_size == len(new) and file.read_bytes() == new:
        return
    copy = _keep(file, lambda older: supersedes(facts, _facts_of_file(older)))
    notify(_kept_note(file, copy))


@contextmanager
def keeping_table(file: Path, notify: Notify) -> Iterator[None]:
    """The block writes a table. If somebody has typed or edited the one before it, that is kept for good."""
    unedited = _unedited_digests(file)
    for older in _copies_of(file) if unedited else ():
        if _digest(older) in unedited:  # an earlier release copied those too
            older.unlink()
    is_edited = _has_content(file) and _digest(file) not in unedited
    copy = _keep(file, lambda _: False) if is_edited else None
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
            notify(_kept_note(file, copy))


def _has_content(file: Path) -> bool:
    return file.is_file() and file.stat().st_size > 0


def _keep(file: Path, is_superseded: Callable[[Path], bool]) -> Path:
    """Copy a file with its time, and return the copy. Older copies are deleted only once it exists."""
    needless = [older for older in _copies_of(file) if filecmp.cmp(older, file, shallow=False) or is_superseded(older)]
    copy = next(path for path in _copy_names(file) if path in needless or not os.path.lexists(path))
    status = file.stat()
    with file.open("rb") as content, replacing(copy, status.st_mode & ANYONE) as replacement:
        shutil.copyfileobj(content, replacement.file)
        replacement.commit()
    with suppress(OSError):  # some shares cannot, and on a card only the user who mounted it may
        os.utime(copy, ns=(status.st_atime_ns, status.st_mtime_ns))
    for older in needless:
        if older != copy:
            older.unlink()
    return copy


def _copy_names(file: Path) -> Iterator[Path]:
    """Yield `model.earlier.onnx`, `model.earlier-2.onnx`, and so on."""
    yield file.with_name(f"{file.stem}.earlier{file.suffix}")
    yield from (file.with_name(f"{file.stem}.earlier-{number}{file.suffix}") for number in count(2))


def _copies_of(file: Path) -> list[Path]:
    name = re.compile(rf"{re.escape(file.stem)}\.earlier(-\d+)?{re.escape(file.suffix)}")
    return [path for path in file.parent.iterdir() if name.fullmatch(path.name) and path.is_file()]


def _kept_note(file: Path, copy: Path) -> str:
    return f"the earlier {file} is kept as {copy}"


def _facts_of_file(file: Path) -> dict[str, str]:
    with suppress(OSError), file.open("rb") as content:
        if content.peek(1).startswith(_ONNX_START) and file.stat().st_size <= _MAX_MODEL_BYTES:
            return _facts_of(content.read())
    return {}


def _facts_of(model: bytes) -> dict[str, str]:
    """Return the metadata of a model that bitfleet wrote. Empty for anything else."""
    with suppress(LookupError, ValueError, TypeError, ProtocolError):
        facts = facts_in(model)
        return facts if "architecture" in facts else {}
    return {}


def _is_export(facts: Mapping[str, str]) -> bool:
    """Whether a model can be made again from a fleet or from weights."""
    return bool(facts) and LEARNED_ACCURACY not in facts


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


def _note_unedited(table: Path) -> None:
    with suppress(OSError, OutputError):  # without the record, the table counts as edited
        digest = _digest(table)
        with replacing(_record_of(table), ANYONE, lasting=False) as record:
            record.file.write(digest.encode())
            record.commit()


def _record_of(table: Path) -> Path:
    return table.with_name(f".{table.name}.sha256")


def _unedited_digests(table: Path) -> list[str]:
    with suppress(OSError):
        return _record_of(table).read_text(encoding="ascii", errors="replace").split()
    return []


def _digest(file: Path) -> str:
    with file.open("rb") as content:
        return file_digest(content, "sha256").hexdigest()
