"""The list of all pictures that a sorted folder has or had, which tells a model's guesses from the owner's decisions.

It is a hidden SQLite file in the folder, so that its size costs no memory, and its paths are relative. A folder without
one gets it from its files: only which pictures were deleted is then unknown.
"""

import errno
import os
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass
from enum import IntEnum
from pathlib import Path
from typing import Final
from unicodedata import normalize

from edge.data import DataError
from edge.data._identity import identity_of
from edge.data._set_aside import RECORD_FILE, SET_ASIDE
from edge.data.class_folders import files_below, is_picture, is_unlabelled, is_visible
from edge.storage._folder_lock import locked_folder

_SCHEMA: Final = """
    PRAGMA locking_mode = EXCLUSIVE;
    PRAGMA synchronous = OFF;
    CREATE TABLE IF NOT EXISTS pictures (
        id INTEGER PRIMARY KEY AUTOINCREMENT,
        identity BLOB NOT NULL,
        path BLOB UNIQUE,       -- NULL once the file is gone
        name BLOB,              -- folded
        stamp TEXT,             -- size and time when the identity was read
        state INTEGER NOT NULL,
        sorted_by TEXT NOT NULL DEFAULT '',
        is_planned INTEGER NOT NULL DEFAULT 0
    );
    CREATE INDEX IF NOT EXISTS by_identity ON pictures (identity);
    CREATE INDEX IF NOT EXISTS by_name ON pictures (name);
    CREATE TEMP TABLE present (id INTEGER PRIMARY KEY);
"""
_ENTRY: Final = "SELECT id, identity, path, state FROM pictures"


class State(IntEnum):
    """Who may move a picture. Records store the values."""

    SETTLED = 0
    """Only the owner: it is in a class folder, or the owner has moved, renamed or deleted it."""
    SET_ASIDE = 1
    """The next model."""
    UNSORTED = 2
    """A model, on request: the owner has added it to the unlabelled pictures."""


@dataclass(frozen=True, slots=True)
class Entry:
    """A picture in the record. `path` is relative to the folder, and empty if the file is gone."""

    id: int
    identity: bytes
    path: str
    state: State


class SortRecord:
    """Brings itself up to date with the folder's files when it is opened."""

    def __init__(self, folder: Path, database: sqlite3.Connection) -> None:
        self._folder = folder
        self._database = database
        database.executescript(_SCHEMA)
        with database:
            self._read_folder()
        self._last_old_id: int = database.execute("SELECT coalesce(max(id), 0) FROM pictures").fetchone()[0]

    def find(self, identity: bytes) -> Entry | None:
        """Of several copies, return the one that the owner has placed."""
        return self._entry("WHERE identity = ? ORDER BY path IS NULL, state", identity)

    def at(self, path: str) -> Entry | None:
        return self._entry("WHERE path = ?", os.fsencode(path))

    def has_name(self, name: str) -> bool:
        return self._entry("WHERE name = ?", os.fsencode(folded(name))) is not None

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

    @contextmanager
    def placing(self, identity: bytes, path: str, sorted_by: str, moved: Entry | None) -> Iterator[None]:
        """Record the file that the block puts at `path`.

        It is saved as a plan first. After a crash, a missing file is then not mistaken for a deleted one.
        """
        state = State.SET_ASIDE if SET_ASIDE.search(path) else State.SETTLED
        with self._database:
            new_id = self._insert(identity, path, "", state)
            self._database.execute("UPDATE pictures SET is_planned = 1 WHERE id = ?", (new_id,))
        yield
        done = "UPDATE pictures SET is_planned = 0, stamp = ?, sorted_by = ? WHERE id = ?"
        self._database.execute(done, (_stamp_of(self._folder / path), sorted_by, new_id))
        if moved:
            self._database.execute("DELETE FROM pictures WHERE id = ?", (moved.id,))

    def confirm(self, entry: Entry, sorted_by: str) -> None:
        """Record that another model has left a picture where it was."""
        self._database.execute("UPDATE pictures SET sorted_by = ? WHERE id = ?", (sorted_by, entry.id))

    def _read_folder(self) -> None:
        is_first_time = self._entry("") is None
        for path in filter(is_picture, files_below(self._folder)):
            file = self._folder / path
            with suppress(OSError):  # an unreadable file counts as gone
                if file.is_file():
                    found_id = self._known_id(path) or self._adopt(path, is_first_time=is_first_time)
                    self._database.execute("INSERT INTO present VALUES (?)", (found_id,))
        self._database.execute("DELETE FROM pictures WHERE is_planned AND id NOT IN present")
        self._database.execute("UPDATE pictures SET is_planned = 0 WHERE is_planned")
        gone = "UPDATE pictures SET path = NULL, name = NULL, state = ? WHERE name NOT NULL AND id NOT IN present"
        self._database.execute(gone, (State.SETTLED,))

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

    def _adopt(self, path: str, *, is_first_time: bool) -> int:
        file = self._folder / path
        identity = identity_of(file)
        if is_first_time and SET_ASIDE.search(path):
            state = State.SET_ASIDE
        elif any(map(is_unlabelled, path.split("/")[:-1])) and self.find(identity) is None:
            state = State.UNSORTED
        else:
            state = State.SETTLED
        return self._insert(identity, path, _stamp_of(file), state)

    def _insert(self, identity: bytes, path: str, stamp: str, state: State) -> int:
        name = folded(path.rpartition("/")[2])
        query = "INSERT INTO pictures (identity, path, name, stamp, state) VALUES (?, ?, ?, ?, ?)"
        cursor = self._database.execute(query, (identity, os.fsencode(path), os.fsencode(name), stamp, state))
        assert cursor.lastrowid is not None
        return cursor.lastrowid

    def _entry(self, condition: str, *values: object) -> Entry | None:
        row = self._database.execute(f"{_ENTRY} {condition} LIMIT 1", values).fetchone()
        if row is None:
            return None
        entry_id, identity, path, state = row
        return Entry(entry_id, identity, os.fsdecode(path or b""), State(state))


@contextmanager
def open_record(folder: Path) -> Iterator[SortRecord]:
    """Wait for other runs in this folder. One that has been emptied starts again. Raises OSError or DataError."""
    file = folder / RECORD_FILE
    with locked_folder(folder), _explained(file):
        if not any(is_visible(path.name) for path in folder.iterdir()):
            file.unlink(missing_ok=True)
        address = f"{file.absolute().as_uri()}?nolock=1"  # SQLite's own locks fail on some network shares
        with closing(sqlite3.connect(address, uri=True)) as database:
            record = SortRecord(folder, database)
            try:
                yield record
            finally:
                database.commit()


def folded(name: str) -> str:
    """Cards and Macs ignore case and the encoding of accents."""
    return normalize("NFC", name).casefold()


def _stamp_of(file: Path) -> str:
    status = file.stat()
    return f"{status.st_size} {status.st_mtime_ns}"


@contextmanager
def _explained(file: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.DatabaseError as error:
        if error.sqlite_errorcode == sqlite3.SQLITE_FULL:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC), str(file)) from error
        if error.sqlite_errorcode in {sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB}:
            raise DataError(f"{file} is damaged: delete it. Pictures that you have deleted may then return") from error
        raise DataError(f"{file}: {error}; check that the folder can be written, and has space") from error
