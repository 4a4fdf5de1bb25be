"""Turn a function that builds a statement into a typed query, which takes a session before the other arguments.

Building a statement takes longer than running it, so each is built once for the same arguments. Results are not kept
between sessions: nearly every step changes the tables that the next one reads, and keeping them saved only 8 %.

The `stored_*` modules have a job's queries, so that the ladder and retention compose no SQL of their own. They avoid
times as arguments, so that statements can be reused. Their cost must not grow with the past rounds and versions.
"""

import re
import threading
from collections.abc import Callable, Sequence
from copy import copy
from functools import lru_cache, wraps
from typing import Any, Concatenate, Final, ParamSpec, TypeVar, TypeVarTuple

from sqlalchemy import Engine, Row, Select, String, bindparam, event

from bitfleet.aggregator.storage.store import ONLY_READS, JobSession
from bitfleet.aggregator.storage.tables import Base

T = TypeVar("T")
K = TypeVar("K")
Ts = TypeVarTuple("Ts")
P = ParamSpec("P")
Query = Callable[Concatenate[JobSession, P], T]

OWN_JOB: Final = bindparam("own_job", type_=String)
"""Stands for the session's job in such a statement."""
_KEPT_STATEMENTS: Final = 16
"""Enough for each backbone of a few jobs."""


def once_per_reading(query: Query[P, T]) -> Query[P, T]:
    """Run a query only once in a session that cannot write. Its arguments must be hashable."""

    @wraps(query)
    def remembered(session: JobSession, /, *arguments: P.args, **named: P.kwargs) -> T:
        if ONLY_READS not in session.info:
            return query(session, *arguments, **named)
        answers: dict[object, T] = session.info.setdefault("answers", {})
        key = session.job, query, arguments, *named.items()
        if key not in answers:
            answers[key] = query(session, *arguments, **named)
        is_container = isinstance(answers[key], list | set | dict)
        return copy(answers[key]) if is_container else answers[key]

    return remembered


def as_first(build: Callable[P, Select[T]]) -> Query[P, T | None]:
    return _query(build, lambda result: result.scalar())


def as_list(build: Callable[P, Select[T]]) -> Query[P, list[T]]:
    return _query(build, lambda result: list(result.scalars().all()))


def as_set(build: Callable[P, Select[T]]) -> Query[P, set[T]]:
    return _query(build, lambda result: set(result.scalars().all()))


def as_dict(build: Callable[P, Select[K, T]]) -> Query[P, dict[K, T]]:
    return _query(build, lambda result: dict(result.all()))


def as_rows(build: Callable[P, Select[*Ts]]) -> Query[P, Sequence[Row[*Ts]]]:
    return _query(build, lambda result: result.all())


def _query(build: Callable[P, Any], read: Callable[[Any], T]) -> Query[P, T]:
    @lru_cache(_KEPT_STATEMENTS)
    def built(*arguments: Any, **named: Any) -> tuple[Select[Any], bool]:
        statement = build(*arguments, **named)
        return statement, any(column["expr"] is column.get("entity") for column in statement.column_descriptions)

    cached: Callable[..., tuple[Select[Any], bool]] = built  # the cache's own type takes no ParamSpec

    def run(session: JobSession, /, *arguments: P.args, **named: P.kwargs) -> T:
        statement, has_objects = cached(*arguments, **named)
        execute = session.execute if has_objects else session.read
        return read(execute(statement, {OWN_JOB.key: session.job}))

    return once_per_reading(run)


# --- which tables a thread reads and writes, so that it repeats work only when an input has changed ---
# All statements pass through one engine, so its events show every access, and no query has to declare its tables.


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
