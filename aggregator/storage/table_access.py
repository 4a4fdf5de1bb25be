"""Track which tables a thread reads and writes, so that it repeats work only when an input has changed.

All statements pass through one engine, so its events show every access, and no query has to declare its tables.
"""

import re
import threading
from functools import lru_cache

from sqlalchemy import Engine, event

from bitfleet.aggregator.storage.tables import Base


class TableAccess(threading.local):
    """The tables that the calling thread has read and written, since it has last taken them."""

    def __init__(self) -> None:
        self._read = set[str]()
        self._written = set[str]()

    def watch(self, engine: Engine) -> None:
        event.listen(engine, "before_cursor_execute", self._on_statement)

    def take_read(self) -> set[str]:
        read = self._read
        self._read = set()
        return read

    def take_written(self) -> set[str]:
        written = self._written
        self._written = set()
        return written

    def _on_statement(self, _connection: object, _cursor: object, statement: str, *_: object) -> None:
        tables = _tables_in(statement)
        if statement.startswith(("SELECT", "WITH")):
            self._read.update(tables)
        else:
            self._written.update(tables[:1])


@lru_cache(maxsize=1024)
def _tables_in(statement: str) -> tuple[str, ...]:
    """List the words of a statement that name a table. A statement that writes names its target first."""
    words = dict.fromkeys(re.findall(r"\w+", statement))
    return tuple(word for word in words if word in Base.metadata.tables)
