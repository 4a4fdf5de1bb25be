"""A SQLite file in WAL mode with `synchronous=FULL`, so committed transactions survive a power cut."""

import sqlite3
from pathlib import Path
from typing import Any

from pydantic_core import from_json  # much faster than the standard library's
from sqlalchemy import URL, Engine, create_engine, event, text
from sqlalchemy.pool import NullPool

from bitfleet.aggregator.storage.databases.base import Database, StoreError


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
