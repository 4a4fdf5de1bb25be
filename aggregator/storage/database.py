"""What the store needs of a database beyond SQL, and the default one. `postgres` has the other."""

import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from pydantic_core import from_json  # much faster than the standard library's
from sqlalchemy import URL, Connection, Engine, Table, create_engine, event, text
from sqlalchemy.exc import OperationalError
from sqlalchemy.pool import NullPool

from bitfleet.aggregator.errors import FULL, AggregatorError


class StoreError(AggregatorError):
    """The database cannot be used; the message says why and what to do."""


class DatabaseTaken(StoreError):
    """Another aggregator is writing to the database or has written to it, so cached state may be stale."""


class Database(ABC):
    """An open database; `str` gives a name without a password.

    Attributes:
        advice: what to do when it is unusable, as the end of a sentence.
    """

    engine: Engine
    advice: str = ""

    @abstractmethod
    def check(self) -> None:
        """Raise StoreError if the database is damaged."""

    @abstractmethod
    def upgrade(self, have: str) -> str:
        """Migrate atomically from schema `have`. Return a clause for the log that says where the old data is."""

    def keep_for(self, boot: bytes) -> None:  # noqa: B027 (a file is locked together with its folder)
        """From now on, raise `DatabaseTaken` if another aggregator has started and changed `BOOT`."""

    def require_ownership(self, connection: Connection) -> None:  # noqa: B027 (a file is locked together with its folder)
        """Begin a transaction that cannot commit once another aggregator has taken over. Raises `DatabaseTaken`."""

    @contextmanager
    def writing(self) -> Iterator[Connection]:
        """Yield a connection in a transaction that `require_ownership` has begun."""
        with self.engine.begin() as connection:
            self.require_ownership(connection)
            yield connection

    def count_on(self, connection: Connection, tables: Iterable[Table]) -> None:  # noqa: B027 (SQLite does this automatically)
        """Advance the database's sequences past the ids of copied rows."""

    @property
    @abstractmethod
    def size_bytes(self) -> int:
        pass

    def close(self) -> None:
        self.engine.dispose()


def is_disk_full(error: BaseException) -> bool:
    """Return whether an OS or database error means that the disk is full."""
    if isinstance(error, OSError):
        return error.errno in FULL
    message = str(getattr(error, "orig", error)) if isinstance(error, OperationalError | sqlite3.Error) else ""
    return "full" in message or "No space left" in message  # SQLite's and PostgreSQL's messages


# --- a SQLite file in WAL mode with `synchronous=FULL`, so committed transactions survive a power cut ---


class SqliteFile(Database):
    """A database file with its journal in the same folder.

    Readers do not change it, but SQLite creates its index of the journal (`-shm`) for them.

    Raises:
        StoreError: it is opened for reading, and does not exist.
    """

    def __init__(self, path: Path, *, writes: bool) -> None:
        self._path = path
        self.engine = _writer(path) if writes else _reader(path)
        if writes:
            self.advice = "; restore it from a backup, or start a new fleet in another state folder"

    def __str__(self) -> str:
        return str(self._path)

    def check(self) -> None:
        with self.engine.connect() as connection:
            damage = connection.execute(text("PRAGMA quick_check")).scalar_one()
        if damage != "ok":
            raise StoreError(f"database {self} is damaged ({damage}): restore it from a backup")

    def upgrade(self, have: str) -> str:
        """Migrate a copy, which then replaces the file."""
        from bitfleet.aggregator.storage.migrations import replace_by_upgraded  # noqa: PLC0415 (seldom needed, and slow to load)

        self.engine.dispose()
        return f"{replace_by_upgraded(self._path, have)} contains the old database"

    @property
    def size_bytes(self) -> int:
        return sum(file.stat().st_size for file in self._path.parent.glob(f"{self._path.name}*"))


def _writer(path: Path) -> Engine:
    url = URL.create("sqlite", database=str(path))
    engine = create_engine(url, connect_args={"timeout": 30}, json_deserializer=from_json)

    @event.listens_for(engine, "connect")
    def _set_pragmas(connection: Any, _: Any) -> None:
        for pragma in ("journal_mode=WAL", "synchronous=FULL", "foreign_keys=ON"):
            connection.execute(f"PRAGMA {pragma}")

    return engine


def _reader(path: Path) -> Engine:
    if not path.is_file():
        raise StoreError(f"database {path}: no such file; expected the state folder of an aggregator")
    uri = f"{path.absolute().as_uri()}?mode=ro"
    return create_engine(
        "sqlite://",
        creator=lambda: sqlite3.connect(uri, uri=True, timeout=30),
        poolclass=NullPool,
        json_deserializer=from_json,
    )
