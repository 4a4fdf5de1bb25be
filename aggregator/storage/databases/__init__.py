"""The database backends, SQLite and PostgreSQL, behind one interface."""

from pathlib import Path

from bitfleet.aggregator.storage.databases.base import Database, DatabaseTaken, StoreError, is_disk_full
from bitfleet.aggregator.storage.databases.postgres import Postgres
from bitfleet.aggregator.storage.databases.sqlite import SqliteFile

__all__ = ["Database", "DatabaseTaken", "StoreError", "is_disk_full", "open_database"]


def open_database(where: Path | str, *, writes: bool) -> Database:
    """Open a SQLite path or a PostgreSQL URL; raise StoreError if the database is missing or unusable."""
    return SqliteFile(where, writes=writes) if isinstance(where, Path) else Postgres(where, writes=writes)
