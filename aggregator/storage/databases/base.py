"""The interface of a database: what the store needs beyond SQL."""

import sqlite3
from abc import ABC, abstractmethod
from collections.abc import Iterable, Iterator
from contextlib import contextmanager

from sqlalchemy import Connection, Engine, Table
from sqlalchemy.exc import OperationalError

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
