"""The list of all pictures that a sorted folder has or had, which tells a model's guesses from the owner's decisions.

It is a hidden SQLite file in the folder, so that its size costs no memory, and its paths are relative. A folder without
one gets it from its files: only which pictures were deleted is then unknown.

A run works on a local copy, because some shares cannot edit a file in place. It saves the record before it places the
first picture, and again when all copies are on the disk. So the record never lists a copy that a power cut may take.
"""

import os
import re
import shutil
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum, StrEnum
from itertools import pairwise
from pathlib import Path
from typing import Final
from unicodedata import normalize

from bitfleet.common.files.writing import sync_path
from bitfleet.datasets import DataError
from bitfleet.datasets.captures import identity_of
from bitfleet.datasets.class_folders import files_below, is_on_card, is_picture, is_unlabelled, is_visible
from bitfleet.datasets.source_layout import RECORD_FILE, SET_ASIDE
from bitfleet.edge.storage.copies import copy_atomic
from bitfleet.edge.storage.folder_lock import locked_folder
from bitfleet.edge.storage.temporary import temporary_folder

# --- Layouts ---
# Which subfolders a sorted folder has below its classes. It keeps its layout, because scripts rely on it.

_YEAR: Final = r"(19|20)\d\d"
_MONTH: Final = (
    "jan(uary)?|feb(ruary)?|mar(ch)?|apr(il)?|may|june?|july?|aug(ust)?"
    "|sep(t|tember)?|oct(ober)?|nov(ember)?|dec(ember)?"
)
_PART: Final = rf"(\d\d?|{_MONTH})"
_GAP: Final = r"[-_., ]+"
_TIME: Final = r"([-_ T]\d\d([-_.:]?\d\d){0,2})?"
_DATES: Final = (
    rf"{_YEAR}({_GAP}{_PART}){{0,2}}{_TIME}",
    rf"{_YEAR}[01]\d([0-3]\d{_TIME})?",
    rf"({_PART}{_GAP}){{1,2}}{_YEAR}",
    r"\d\d[-_.]\d\d[-_.]\d\d",
    r"day[-_ ]?\d+",
)
_DATE: Final = re.compile("|".join(_DATES), re.IGNORECASE)
_REST_OF_DATE: Final = re.compile(rf"{_PART}({_GAP}{_PART})?", re.IGNORECASE)
"""A month or day, in a folder of its own below the year."""


class SortedLayout(StrEnum):
    """Records store the values."""

    FLAT = "flat"
    """`fox/1.jpg` and `unlabelled/unsure/2.jpg`."""
    STATIONS = "stations"
    """`fox/north/1.jpg` and `unlabelled/unsure/fox/north/2.jpg`. New folders get this one."""
    ALL_FOLDERS = "all folders"
    """Also `fox/north/2026-05-01/1.jpg` and `fox/Camera/2.jpg`."""


def station_folders(folders: Sequence[str], above: Sequence[str] = ()) -> list[str]:
    """Leave out dates, and what a camera makes in `DCIM`. A date such as `2026/05/01` may begin `above` them."""
    kept = []
    is_date = False
    for depth, (parent, name) in enumerate(pairwise(["", *above, *folders])):
        is_date = bool(_DATE.fullmatch(name) or (is_date and _REST_OF_DATE.fullmatch(name)))
        if depth >= len(above) and not is_date and not is_on_card(f"{parent}/{name}"):
            kept.append(name)
    return kept


def layout_of_placed(paths: Iterable[str]) -> SortedLayout:
    """For a record that does not name its layout. `paths` are those of the pictures that it has placed."""
    below_classes = (path.split("/")[1:-1] for path in paths)
    has_others = any(station_folders(folders, ["DCIM"]) != folders for folders in below_classes)
    return SortedLayout.ALL_FOLDERS if has_others else SortedLayout.STATIONS


def layout_of_unrecorded(paths: Iterable[str], learned_pictures: int) -> SortedLayout:
    """For a folder without a record. It is flat if most pictures are, unless they are just the model's own labels.

    The release that sorted flat left no other trace, so the number of pictures that the model has learned from decides.
    """
    flat = nested = labelled = 0
    was_sorted = False
    for path in paths:
        folders = path.split("/")[:-1]
        if set_aside := SET_ASIDE.search(path):
            is_nested = "/" in path[set_aside.end() :]
            was_sorted = True
        elif folders and not is_unlabelled(folders[0]):
            is_nested = len(folders) > 1
            labelled += 1
        else:
            continue
        nested += is_nested
        flat += not is_nested
    is_new = labelled == learned_pictures and not was_sorted
    return SortedLayout.FLAT if flat > nested and not is_new else SortedLayout.STATIONS


# --- The record ---

_SCHEMA: Final = """
    PRAGMA journal_mode = OFF;
    PRAGMA synchronous = OFF;
    CREATE TABLE IF NOT EXISTS pictures (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        identity BLOB NOT NULL,
        path BLOB UNIQUE,       -- NULL once the file is gone
        name BLOB,              -- folded; kept without the file while another has this name
        stamp TEXT,             -- size and time when the identity was read
        state INTEGER NOT NULL,
        sorted_by TEXT NOT NULL DEFAULT '',
        is_planned INTEGER NOT NULL DEFAULT 0   -- by an earlier release, and perhaps never copied
    );
    CREATE INDEX IF NOT EXISTS by_identity ON pictures (identity);
    CREATE INDEX IF NOT EXISTS by_name ON pictures (name);
    CREATE TABLE IF NOT EXISTS folder (layout TEXT NOT NULL, is_finished INTEGER NOT NULL);
    CREATE TEMP TABLE present (id INTEGER PRIMARY KEY);
    CREATE TEMP TABLE arrived (path BLOB NOT NULL);
"""
_ENTRY: Final = "SELECT id, identity, path, state FROM pictures"
_JOURNAL_FILE: Final = f"{RECORD_FILE}-journal"
"""Left by a killed run of an earlier release, which edited the record in place."""


class State(IntEnum):
    """Who may move a picture. Records store the values."""

    SETTLED = 0
    """Only the owner: it is in a class folder, or the owner has moved, renamed or deleted it."""
    SET_ASIDE = 1
    """The next model."""
    UNSORTED = 2
    """A model, on request: the owner has added it to the unlabelled pictures, or may have."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A picture in the record. `path` is relative to the folder, and empty if the file is gone."""

    id: int
    identity: bytes
    path: str
    state: State


class SortRecord:
    """Brings itself up to date with the folder's files when it is opened. `copy` is the file of the `database`."""

    def __init__(self, folder: Path, database: sqlite3.Connection, copy: Path, learned_pictures: int) -> None:
        self._folder = folder
        self._database = database
        self._copy = copy
        database.executescript(_SCHEMA)
        self._read_folder()
        self.layout, is_finished = self._read_layout(learned_pictures)
        for (path,) in database.execute("SELECT path FROM arrived"):
            with suppress(FileNotFoundError, PermissionError):
                self._adopt(os.fsdecode(path), may_be_own=not is_finished)
        self._forget_absent()
        self._last_old_id: int = database.execute("SELECT coalesce(max(id), 0) FROM pictures").fetchone()[0]
        self._save(is_finished=False)

    def find(self, identity: bytes) -> Entry | None:
        """Of several copies, return the one that the owner has placed."""
        return self._entry("WHERE identity = ? ORDER BY path IS NULL, state", identity)

    def at(self, path: str) -> Entry | None:
        return self._entry("WHERE path = ?", os.fsencode(path))

    def has_name(self, name: str) -> bool:
        return self._entry("WHERE name = ?", os.fsencode(folded(name))) is not None

    def with_name_of(self, identity: bytes) -> Entry | None:
        """Return the file that has the name of this picture's copy, whatever it contains now."""
        return self._entry("WHERE path NOT NULL AND name IN (SELECT name FROM pictures WHERE identity = ?)", identity)

    def unclaimed(self, name: str) -> Entry | None:
        """Return the file with this name, unless it is known to be or have been the copy of some picture."""
        claims = "SELECT 1 FROM pictures WHERE name = ?1 AND sorted_by != ''"
        return self._entry(f"WHERE name = ?1 AND path NOT NULL AND NOT EXISTS ({claims})", os.fsencode(folded(name)))

    def count_empty(self) -> int:
        query = "SELECT count(*) FROM pictures WHERE path NOT NULL AND stamp LIKE '0 %'"
        return int(self._database.execute(query).fetchone()[0])

    def is_new(self, entry: Entry) -> bool:
        """Whether the file was put there since the record was opened."""
        return entry.id > self._last_old_id

    def count_waiting(self, sorted_by: str) -> int:
        query = "SELECT count(*) FROM pictures WHERE state = ? AND sorted_by != ?"
        return int(self._database.execute(query, (State.SET_ASIDE, sorted_by)).fetchone()[0])

    def waiting(self, sorted_by: str) -> Iterator[Entry]:
        """Yield the pictures that another model has set aside. The caller may move them meanwhile."""
        condition = "WHERE id > ? AND id <= ? AND state = ? AND sorted_by != ? ORDER BY id"
        last_id = 0
        while entry := self._entry(condition, last_id, self._last_old_id, State.SET_ASIDE, sorted_by):
            last_id = entry.id
            yield entry

    def require_folder(self) -> None:
        """An unmounted share leaves an empty folder, which must not be filled instead."""
        if not (self._folder / RECORD_FILE).exists():
            raise DataError(f"{self._folder} has disappeared: connect its disk or share, and sort again")

    def note_placed(self, identity: bytes, path: str, sorted_by: str, replaced: Entry | None) -> None:
        """Record a file that has been copied or moved to `path`."""
        if replaced:
            self._database.execute("DELETE FROM pictures WHERE id = ?", (replaced.id,))
        state = State.SET_ASIDE if SET_ASIDE.search(path) else State.SETTLED
        self._insert(identity, path, state, sorted_by)

    def confirm(self, entry: Entry, sorted_by: str) -> None:
        """Record that another model has left a picture where it was."""
        self._database.execute("UPDATE pictures SET sorted_by = ? WHERE id = ?", (sorted_by, entry.id))

    def finish(self, *, is_complete: bool) -> None:
        """Wait until all that this run has placed is on the disk, and save the record. It may lack the last file."""
        self.require_folder()
        folders = set[Path]()
        for (path,) in self._database.execute("SELECT path FROM pictures WHERE id > ?", (self._last_old_id,)):
            relative = Path(os.fsdecode(path))
            with suppress(FileNotFoundError):  # the owner may be moving pictures already
                sync_path(self._folder / relative)
            folders.update(relative.parents)
        for folder in folders:
            with suppress(FileNotFoundError):
                sync_path(self._folder / folder)
        self.require_folder()
        self._save(is_finished=is_complete)

    def _save(self, *, is_finished: bool) -> None:
        with self._database:
            self._database.execute("DELETE FROM folder")
            self._database.execute("INSERT INTO folder VALUES (?, ?)", (self.layout, is_finished))
        (self._folder / _JOURNAL_FILE).unlink(missing_ok=True)
        copy_atomic(self._copy, self._folder / RECORD_FILE, lasting=True)

    def _read_layout(self, learned_pictures: int) -> tuple[SortedLayout, bool]:
        """Return the layout, and whether the record has all that was ever placed."""
        if stored := self._database.execute("SELECT layout, is_finished FROM folder").fetchone():
            return SortedLayout(stored[0]), bool(stored[1])
        if self._entry(""):  # an earlier release wrote it, and took all that it found set aside for a model's guesses
            found_aside = "UPDATE pictures SET state = ? WHERE state = ? AND sorted_by = ''"
            self._database.execute(found_aside, (State.UNSORTED, State.SET_ASIDE))
            return layout_of_placed(
                self._paths("SELECT path FROM pictures WHERE path NOT NULL AND sorted_by != ''")
            ), True
        return layout_of_unrecorded(self._paths("SELECT path FROM arrived"), learned_pictures), False

    def _paths(self, query: str) -> Iterator[str]:
        return (os.fsdecode(path) for (path,) in self._database.execute(query))

    def _read_folder(self) -> None:
        """Tell the files that are as recorded from the others. A file without permission counts as gone."""
        for path in filter(is_picture, files_below(self._folder, _raise_unless_forbidden)):
            with suppress(FileNotFoundError, PermissionError):
                if not (self._folder / path).is_file():
                    continue
                if known_id := self._known_id(path):
                    self._database.execute("INSERT INTO present VALUES (?)", (known_id,))
                else:
                    self._database.execute("INSERT INTO arrived VALUES (?)", (os.fsencode(path),))
        self._database.execute("DELETE FROM pictures WHERE is_planned AND id NOT IN present")
        self._database.execute("UPDATE pictures SET is_planned = 0 WHERE is_planned")

    def _known_id(self, path: str) -> int | None:
        """Return the entry for a path, if the same picture is still there. Only a changed file is read."""
        query = "SELECT id, identity, stamp FROM pictures WHERE path = ?"
        row = self._database.execute(query, (os.fsencode(path),)).fetchone()
        if row is None:
            return None
        known_id, identity, known_stamp = row
        stamp = _stamp_of(self._folder / path)
        if stamp != known_stamp:
            if identity_of(self._folder / path) != identity:
                self._database.execute("UPDATE pictures SET path = NULL WHERE id = ?", (known_id,))
                return None
            self._database.execute("UPDATE pictures SET stamp = ? WHERE id = ?", (stamp, known_id))
        return int(known_id)

    def _adopt(self, path: str, *, may_be_own: bool) -> None:
        """Record a file that has arrived. With `may_be_own`, a run that the record lacks may have placed it."""
        identity = identity_of(self._folder / path)
        known = self.find(identity)
        moved = self._entry("WHERE identity = ? AND path NOT NULL AND id NOT IN present", identity)
        sorted_by = ""
        if moved and _is_same_place(moved.path, path):
            state = moved.state
            sorted_by = self._database.execute("SELECT sorted_by FROM pictures WHERE id = ?", (moved.id,)).fetchone()[0]
        elif may_be_own and self._is_under_guess(path) and (known is None or known.state is State.SET_ASIDE):
            state = State.SET_ASIDE
        elif known is None and _is_unlabelled(path):
            state = State.UNSORTED
        else:
            state = State.SETTLED
        self._database.execute("INSERT INTO present VALUES (?)", (self._insert(identity, path, state, sorted_by),))

    def _is_under_guess(self, path: str) -> bool:
        """In a flat folder, the model's pictures cannot be told from those that the owner has put beside them."""
        set_aside = SET_ASIDE.search(path)
        if set_aside is None or self.layout is SortedLayout.FLAT:
            return False
        guess, is_folder, _ = path[set_aside.end() :].partition("/")
        return bool(is_folder) and (self._folder / path[: set_aside.start()] / guess).is_dir()

    def _forget_absent(self) -> None:
        absent = "UPDATE pictures SET path = NULL, state = ? WHERE name NOT NULL AND id NOT IN present"
        self._database.execute(absent, (State.SETTLED,))
        self._database.execute(
            "UPDATE pictures SET name = NULL"
            " WHERE path IS NULL AND name NOT IN (SELECT name FROM pictures WHERE path NOT NULL)"
        )

    def _insert(self, identity: bytes, path: str, state: State, sorted_by: str) -> int:
        name = os.fsencode(folded(path.rpartition("/")[2]))
        values = identity, os.fsencode(path), name, _stamp_of(self._folder / path), state, sorted_by
        query = (
            "INSERT OR REPLACE INTO pictures (identity, path, name, stamp, state, sorted_by) VALUES (?, ?, ?, ?, ?, ?)"
        )
        cursor = self._database.execute(query, values)
        assert cursor.lastrowid is not None
        return cursor.lastrowid

    def _entry(self, condition: str, *values: object) -> Entry | None:
        row = self._database.execute(f"{_ENTRY} {condition} LIMIT 1", values).fetchone()
        if row is None:
            return None
        entry_id, identity, path, state = row
        return Entry(entry_id, identity, os.fsdecode(path or b""), State(state))


@contextmanager
def open_record(folder: Path, learned_pictures: int = 0) -> Iterator[SortRecord]:
    """Wait for other runs in this folder. One that has been emptied starts again. Raises OSError or DataError.

    Without `SortRecord.finish`, the next run takes the folder as it finds it, as after a kill.
    """
    with locked_folder(folder), temporary_folder() as local, _explained(folder / RECORD_FILE, local):
        if any(is_visible(path.name) for path in folder.iterdir()):
            for name in (RECORD_FILE, _JOURNAL_FILE):
                with suppress(FileNotFoundError):
                    shutil.copyfile(folder / name, local / name)
        with closing(sqlite3.connect(local / RECORD_FILE)) as database:
            yield SortRecord(folder, database, local / RECORD_FILE, learned_pictures)


def _is_same_place(before: str, now: str) -> bool:
    """Whether only the folders around an unlabelled picture have changed, which is no decision about it."""
    have_same_name = before.rpartition("/")[2] == now.rpartition("/")[2]
    return have_same_name and _is_unlabelled(before) and _is_unlabelled(now) and _pile_of(before) == _pile_of(now)


def _is_unlabelled(path: str) -> bool:
    return any(map(is_unlabelled, path.split("/")[:-1]))


def _pile_of(path: str) -> str:
    """Return `unlabelled/unsure`, `unlabelled/unknown`, or an empty string."""
    set_aside = SET_ASIDE.search(path)
    return set_aside[0].strip("/") if set_aside else ""


def _raise_unless_forbidden(error: OSError) -> None:
    """The pictures of a folder that is only out of reach would count as deleted."""
    if not isinstance(error, PermissionError):
        raise error


def folded(name: str) -> str:
    """Cards and Macs ignore case and the encoding of accents."""
    return normalize("NFC", name).casefold()


def _stamp_of(file: Path) -> str:
    status = file.stat()
    return f"{status.st_size} {status.st_mtime_ns}"


@contextmanager
def _explained(file: Path, local: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
            raise DataError(f"{file} is damaged: delete it. Pictures that you have deleted may then return") from error
        raise DataError(f"{local.parent}: {error}; free up space there, or set TMPDIR to another folder") from error
