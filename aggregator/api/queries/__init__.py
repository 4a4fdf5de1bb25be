"""The queries that read a fleet's state into response models, and what they share.

Lists come in pages, by keyset: a page holds the rows that follow the previous page in the order of a unique key. The
cursor holds a key rather than an offset, so inserts and deletes between requests never shift or repeat rows. Rows
inserted before the cursor are not shown. Clients must treat the cursor as opaque.
"""

import base64
import binascii
import json
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final, Generic, TypeVar

from pydantic import BaseModel
from sqlalchemy import ColumnElement, select, tuple_
from sqlalchemy.orm import InstrumentedAttribute

from bitfleet.aggregator.devices import suggestion
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained import credit
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, NamedInJob
from bitfleet.protocol.model.rungs import RungNamer

T = TypeVar("T")
V = TypeVar("V")
M = TypeVar("M", bound=BaseModel)

USUAL: Final = 100
LARGEST: Final = 1000
"""The maximum page size: about a second of database work and a megabyte of JSON."""

_EXPECTED: Final = "cursor: expected the unchanged value from the Link header of the previous page"


class BadCursor(Exception):
    """A cursor that does not belong to this list."""


@dataclass(frozen=True, slots=True)
class Window:
    """The requested part of a list: at most `limit` rows after `cursor`; None for all."""

    limit: int | None = None
    cursor: str = ""


ALL: Final = Window()


@dataclass(frozen=True, slots=True)
class Page(Generic[T]):
    """Some rows, and the cursor of the next page (empty on the last page)."""

    rows: list[T]
    next: str = ""

    def map(self, change: Callable[[T], V]) -> "Page[V]":
        return Page([change(row) for row in self.rows], self.next)


def page_of(
    session: JobSession,
    table: type[T],
    conditions: Sequence[ColumnElement[bool]],
    key: Sequence[InstrumentedAttribute[Any]],
    window: Window,
    *,
    newest_first: bool = False,
) -> Page[T]:
    """Rows of `table` that match `conditions`, within the window.

    The `key` columns order the rows and must be unique together. `newest_first` sorts in descending order.

    Raises:
        BadCursor: the window's cursor belongs to another list.
    """
    query = select(table).where(*conditions)
    if issubclass(table, NamedInJob) and session.info.get("job"):  # their index begins with the job
        query = query.where(table.job == session.info["job"])
    if window.cursor:
        last = tuple_(*_key_in(window.cursor, key))
        query = query.where(tuple_(*key) < last if newest_first else tuple_(*key) > last)
    query = query.order_by(*(column.desc() if newest_first else column for column in key))
    if window.limit is None:
        return Page(list(session.scalars(query)))
    rows = list(session.scalars(query.limit(window.limit + 1)))
    if len(rows) <= window.limit:
        return Page(rows)
    shown = rows[: window.limit]
    return Page(shown, _cursor([getattr(shown[-1], column.key) for column in key]))


def _cursor(key: list[Any]) -> str:
    return base64.urlsafe_b64encode(json.dumps(key, separators=(",", ":")).encode()).rstrip(b"=").decode()


def _key_in(cursor: str, key: Sequence[InstrumentedAttribute[Any]]) -> list[Any]:
    """Decode a cursor and check its types against the key columns."""
    try:
        values = json.loads(base64.urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4)))
    except (binascii.Error, ValueError) as error:
        raise BadCursor(_EXPECTED) from error
    kinds = [column.type.python_type for column in key]
    if not isinstance(values, list) or [_kind(value) for value in values] != kinds:
        raise BadCursor(_EXPECTED)
    return values


def _kind(value: Any) -> type[Any] | None:
    """Return the type of a key value, or None if no key can contain the value."""
    strange = (isinstance(value, int) and value.bit_length() > 63) or (isinstance(value, str) and not value.isascii())
    return None if strange else type(value)


def view(schema: type[M], row: object, **more: Any) -> M:
    """Build a response model from the row's attributes of the same names, and from `more`."""
    same = {name: getattr(row, name) for name in schema.model_fields if name not in more and hasattr(row, name)}
    return schema(**same, **more)


def require_device(session: JobSession, name: str | None) -> None:
    """Raise CommandRefused if a device is named, and does not exist."""
    if name is not None and session.get(Device, name) is None:
        raise CommandRefused(Fault.NOT_FOUND, f"device {name!r} is not known{suggestion(session, name)}")


def rung_namer_at(session: JobSession, job: Job | None, number: int) -> RungNamer:
    """The size of a network that the job has left is not known."""
    if job is None or number < credit.last_move(session):
        return str
    return job.rung_name
