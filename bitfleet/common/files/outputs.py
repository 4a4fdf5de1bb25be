"""The one way to write a file that the user has named, or a file in a folder that the user has named.

A copy is kept of the work in a file that is about to be replaced.
Work is a table that somebody has edited, or a model, unless an export replaces an export. The rest can be made again.
A new copy takes the place of the older ones that it makes unnecessary, so that copies do not pile up.
"""

import csv
import errno
import filecmp
import os
import re
import shutil
import stat
from codecs import BOM_UTF8
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from hashlib import file_digest
from itertools import count
from pathlib import Path
from typing import BinaryIO, Final

from bitfleet.common.files.formats import CSV, ONNX, Format, OutputError, check_ending, check_folder_name
from bitfleet.common.files.writing import ANYONE, buffered, in_place, replacing, require_idle, sync_descriptor
from bitfleet.common.os_errors import naming
from bitfleet.common.spelling import MODEL_FILE
from bitfleet.common.text import excel_note
from bitfleet.protocol.classifier.metadata import LEARNED_ACCURACY, facts_in, supersedes
from bitfleet.protocol.errors import ProtocolError

# --- Earlier files ---

Notify = Callable[[str], object]

_ONNX_START: Final = b"\x08"
"""An ONNX file begins with the number of its format."""
_MAX_MODEL_BYTES: Final = 1 << 30
"""Far more than any model that bitfleet writes. A larger file is not read."""


def _keep_model(file: Path, read_new: Callable[[], bytes], notify: Notify, *, is_onnx: bool) -> None:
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
def _keeping_table(file: Path, notify: Notify) -> Iterator[None]:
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


# --- Outputs ---

LEARNED: Final = Path(MODEL_FILE)
"""Where `bitfleet learn` writes by default."""
_BY_ENDING: Final = {".onnx": ONNX, ".csv": CSV}
"""The formats whose files may hold somebody's work."""
_MAX_LINKS: Final = 40
"""As in Linux."""


def ignore_note(_: str) -> None:
    pass


@contextmanager
def open_output(
    path: Path,
    form: Format | None = None,
    *,
    notify: Notify = ignore_note,
    mode: int = ANYONE,
    streamed: bool = False,
    lasting: bool = True,
    keeps_earlier: bool = True,
) -> Iterator[BinaryIO]:
    """Open an output. It appears when the block ends; after an error or a kill, the earlier file is still there.

    Links are followed. A pipe, a device or `/dev/stdout` is simply written to.

    Args:
        path: the file, in a folder that exists.
        form: its format, if the user chose the name's ending.
        notify: is told where an earlier model or an edited table is kept.
        mode: the most that the file may allow. Within that, it follows the umask, or the file that it replaces.
        streamed: write in place, so that what is flushed can be read immediately, and survives an error.
        lasting: wait until the file is on the disk.
        keeps_earlier: False if the earlier model is the caller's own draft.

    Raises:
        OutputError: the name has the ending of another format, or another command is writing the file.
        OSError: the file cannot be written.
    """
    if (descriptor := _open_stream(path)) is not None:
        with buffered(descriptor, path) as file:
            yield file
        return
    target = _target_of(path, form)
    form = form or _BY_ENDING.get(path.suffix.lower())
    with _keeping_table(target, notify) if form is CSV else nullcontext():
        if streamed:
            with in_place(target, mode) as file:
                file.truncate(0)
                yield file
            return
        with replacing(target, mode, lasting=lasting) as replacement:
            yield replacement.file
            if keeps_earlier and form is not CSV:
                _keep_model(target, replacement.read, notify, is_onnx=form is ONNX)
            replacement.commit()


def write_output(path: Path, data: bytes, form: Format | None = None, *, notify: Notify = ignore_note) -> None:
    with open_output(path, form, notify=notify) as file:
        file.write(data)


def write_outputs(files: Mapping[Path, bytes], *, notify: Notify = ignore_note, mode: int = ANYONE) -> None:
    """Write files that belong together. None is replaced before all are written, so a full disk changes nothing."""
    with ExitStack() as stack:
        for path, data in reversed(list(files.items())):  # the first may need a copy, which can fail too
            file = stack.enter_context(open_output(path, notify=notify, mode=mode))
            file.write(data)
            file.flush()
            sync_descriptor(file.fileno(), path)


def write_table(path: Path, text: str, notify: Notify, *, excel: bool = False) -> None:
    """Write a whole table from `csv_text`."""
    write_output(path, (BOM_UTF8 if excel else b"") + text.encode(), CSV, notify=notify)
    if not excel and not text.isascii():
        notify(excel_note(path))


def check_output(option: str, path: Path | None, form: Format | None = None, *, made: Path | None = None) -> None:
    """Raise OutputError now for an option's file, if it would be rejected after the work.

    `made` is a folder that the command creates before it writes the file.
    """
    if path is None or _is_stream(path):
        return
    folder = _followed(path).absolute().parent
    is_made = made is not None and not folder.exists() and made.absolute().is_relative_to(folder)
    if path.is_dir() or not (is_made or os.access(folder, os.W_OK)):
        raise OutputError(f"{option} {_with_target(path)}: expected a file in a folder that exists and can be written")
    with _about(option):
        _target_of(path, form)


def check_output_folder(option: str, folder: Path | None) -> None:
    """Like `check_output`, for a folder that need not exist yet."""
    if folder is not None:
        with _about(option):
            check_folder_name(folder)


def make_output_folder(folder: Path, mode: int = 0o777) -> None:
    """Create a folder for outputs, also behind a dangling link. Raises OutputError if it has the name of a file."""
    check_folder_name(folder)
    _make_folder(folder, mode)


def make_parent_folder(path: Path) -> None:
    _make_folder(path.parent)


def _make_folder(folder: Path, mode: int = 0o777) -> None:
    """If a link's target has no parent, it is probably on a disk that is not mounted."""
    _followed(folder).mkdir(mode, parents=not folder.is_symlink(), exist_ok=True)


@contextmanager
def _about(option: str) -> Iterator[None]:
    try:
        yield
    except OutputError as error:
        raise OutputError(f"{option} {error}") from error


def _target_of(path: Path, form: Format | None) -> Path:
    """Return the file to write, after checking its name and rights, and that it is not being written."""
    target = _followed(path)
    if form is not None:
        check_ending(path, form)
    if target.is_dir():
        raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), str(path))
    if target != path and not target.parent.is_dir():
        raise OutputError(f"{_with_target(path)}: the link leads into a folder that does not exist")
    if target.exists() and not target.stat().st_mode & stat.S_IWUSR and not os.access(target, os.W_OK):
        raise OutputError(f"{path}: is write-protected: allow writing, or choose another name")
    require_idle(target)
    return target


def _followed(path: Path) -> Path:
    return Path(os.path.realpath(path)) if path.is_symlink() else path


def _with_target(path: Path) -> str:
    return f"{path} -> {_followed(path)}" if path.is_symlink() else str(path)


def _open_stream(path: Path) -> int | None:
    """Return a descriptor for a pipe, a device or an open file of this process. None for an ordinary file."""
    with naming(path):
        if (inherited := _descriptor_named(path)) is not None:
            return os.dup(inherited)  # opening it again would truncate a file that the shell appends to
        return os.open(path, os.O_WRONLY | os.O_NOCTTY) if _is_stream(path) else None


def _is_stream(path: Path) -> bool:
    """Raises OSError for a loop of links, and for a link that the kernel would not let this user follow."""
    if _descriptor_named(path) is not None:
        return True
    try:
        kind = path.stat().st_mode
    except (FileNotFoundError, NotADirectoryError):
        return False
    if stat.S_ISBLK(kind):
        raise OutputError(f"{path}: is a disk: expected a file")
    return not (stat.S_ISREG(kind) or stat.S_ISDIR(kind))


def _descriptor_named(path: Path) -> int | None:
    """Return 1 for `/dev/stdout`, 3 for `/dev/fd/3`, and so on."""
    for _ in range(_MAX_LINKS):
        if path.name.isdecimal() and os.path.realpath(path.parent) == os.path.realpath("/dev/fd"):
            return int(path.name)
        if not path.is_symlink():
            break
        path = path.parent / path.readlink()
    return None
