"""A live feed of committed changes to rounds, offers, devices, updates, models, exports and pauses.

Changes are derived from the rows that a transaction writes, so writers need not publish them. They are numbered, and
the newest are kept. A listener that falls too far behind is disconnected, which bounds memory use. It can reconnect
with the last id it saw, and either continues from there or receives a `RESET`.
"""

import asyncio
import itertools
import threading
from collections import deque
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Final

from sqlalchemy import event
from sqlalchemy.orm import Session
from sqlalchemy.orm.attributes import get_history
from sqlalchemy.orm.base import PASSIVE_NO_INITIALIZE

from bitfleet.aggregator.planner.records import DeviceReport
from bitfleet.aggregator.storage.store import Store
from bitfleet.aggregator.storage.tables import Base, Device, Export, Model, Pause, Round, Task, Update

_TENTHS: Final = 10
_OF_DEVICE: Final = (
    "public_key",
    "status",
    "revoked",
    "quarantined",
    "precision",
    "budget",
    "display_name",
    "group",
    "installations",
    "holds_pin",
)


@dataclass(frozen=True, slots=True)
class Change:
    """A change to a round, task, device, update, model, export or the fleet. `facts` holds the new values as JSON."""

    kind: str
    facts: dict[str, Any]


def watch_changes(store: Store, tell: Callable[[Change], object]) -> None:
    """Call `tell` after every commit, on the same thread, once for each change."""
    waiting = object()  # a key for each watcher

    def collect(session: Session, _: object) -> None:
        rows = [*session.new, *(row for row in session.dirty if session.is_modified(row)), *session.deleted]
        found = [change for row in rows if (change := _change_of(row, gone=row in session.deleted)) is not None]
        session.info.setdefault(waiting, []).extend(found)

    def committed(session: Session) -> None:
        for change in session.info.pop(waiting, []):
            tell(change)

    event.listen(store.writer, "after_flush", collect)
    event.listen(store.writer, "after_commit", committed)
    event.listen(store.writer, "after_rollback", lambda session: session.info.pop(waiting, None))


def _new(row: Base, *names: str) -> bool:
    return any(get_history(row, name, PASSIVE_NO_INITIALIZE).added for name in names)


def _progressed(row: Device) -> bool:
    """Return whether the device's activity changed, or its progress reached another tenth."""
    history = get_history(row, "telemetry", PASSIVE_NO_INITIALIZE)
    before = (history.deleted or [None])[0] or {}
    return bool(history.added) and _stage(DeviceReport.view(before)) != _stage(row.report)


def _stage(report: DeviceReport) -> tuple[str, int, int]:
    return report.lifecycle, report.model_version, int(_TENTHS * report.progress)


_PUBLISHED: Final[dict[type[Base], tuple[str, ...]]] = {
    Round: ("round", "state", "job", "number", "ending"),
    Task: ("task", "state", "job", "round", "device", "note"),
    Update: ("update", "accepted", "job", "round", "device", "refusal", "payload_bytes"),
    Model: ("model", "digest", "job", "version"),
    Export: ("export", "digest", "job", "version", "precision", "model_bytes", "accuracy"),
}
"""Each table's kind of change, followed by its columns. A change is published when the first column is set."""
_RENAMED: Final = {"number": "round", "refusal": "code"}
"""Columns that are published under a different name."""


def _change_of(row: Base, *, gone: bool) -> Change | None:
    if isinstance(row, Pause):
        return Change("fleet", {"job": row.job, "paused": not gone})
    if isinstance(row, Device):
        return _device(row)
    kind, *columns = _PUBLISHED.get(type(row), ("",))
    if not kind or not _new(row, columns[0]):
        return None
    return Change(kind, {_RENAMED.get(name, name): getattr(row, name) for name in columns})


def _device(row: Device) -> Change | None:
    if not (_new(row, *_OF_DEVICE) or _progressed(row)):
        return None
    facts = {
        "device": row.id,
        "job": row.job,
        "status": "revoked" if row.revoked else row.status,
        "quarantined": row.quarantined,
        "lifecycle": row.report.lifecycle,
        "progress": row.report.progress,
        "precision": row.precision,
    }
    return Change("device", facts)


KEPT: Final = 400
"""Changes kept for clients that reconnect: about a round of a hundred devices."""
BEHIND: Final = 500
"""Maximum length of a listener's queue."""
RESET: Final = "reset"
"""The event for a listener that has missed changes and must reload."""
HELLO: Final = "hello"
"""The first event of a new listener, with the number to continue from."""


@dataclass(frozen=True, slots=True)
class NumberedChange:
    """A change with a unique id, made of the aggregator's boot number and a counter."""

    id: str
    change: Change


class Listener:
    """A reader of the feed, tied to an event loop. `behind` is set if it was disconnected for being too slow."""

    def __init__(self, missed: list[NumberedChange]) -> None:
        self.behind = False
        self._loop = asyncio.get_running_loop()
        self._queue: asyncio.Queue[NumberedChange | None] = asyncio.Queue()
        for item in missed:
            self._queue.put_nowait(item)

    def deliver(self, item: NumberedChange | None) -> None:
        """Queue a change, or None to end the stream. Safe to call from any thread."""
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(self._put, item)

    def _put(self, item: NumberedChange | None) -> None:
        if self.behind:
            return
        if item is not None and self._queue.qsize() >= BEHIND:
            self.behind = True
            item = None
            while not self._queue.empty():
                self._queue.get_nowait()
        self._queue.put_nowait(item)

    def forget(self) -> None:
        """Drop the queued changes, which a full reload includes. The end marker is kept."""
        waiting = [self._queue.get_nowait() for _ in range(self._queue.qsize())]
        if None in waiting:
            self._queue.put_nowait(None)

    def end(self) -> None:
        """End the stream and drop queued changes. Call this from the listener's event loop."""
        self.forget()
        self._queue.put_nowait(None)

    async def __aiter__(self) -> AsyncIterator[NumberedChange]:
        while (item := await self._queue.get()) is not None:
            yield item


class Feed:
    """The changes since the aggregator started. `boot` is its boot number, which prefixes each id."""

    def __init__(self, boot: int) -> None:
        self._boot = boot
        self._count = itertools.count(1)
        self._kept: deque[NumberedChange] = deque(maxlen=KEPT)
        self._listeners: set[Listener] = set()
        self._lock = threading.Lock()
        self._closed = False

    def tell(self, change: Change) -> None:
        """Number a change and queue it for every listener. Safe to call from any thread; never waits for listeners."""
        with self._lock:
            item = NumberedChange(f"{self._boot}-{next(self._count)}", change)
            self._kept.append(item)
            for listener in self._listeners:
                listener.deliver(item)

    @contextmanager
    def listening(self, after: str = "") -> Iterator[Listener]:
        """Listen during the block, which must run in an event loop.

        `after` is the id of the last change seen. Without it, the listener receives only new changes.
        """
        with self._lock:
            listener = Listener(self._since(after))
            self._listeners.add(listener)
            if self._closed:
                listener.deliver(None)
        try:
            yield listener
        finally:
            with self._lock:
                self._listeners.discard(listener)

    @property
    def newest_id(self) -> str:
        return self._kept[-1].id if self._kept else f"{self._boot}-0"

    def _since(self, after: str) -> list[NumberedChange]:
        """Changes after the one with id `after`; `reset` if that one is no longer kept, `hello` without an id."""
        kept = list(self._kept)
        place = next((index for index, item in enumerate(kept) if item.id == after), None)
        if place is not None:
            return kept[place + 1 :]
        newest = self.newest_id
        return [] if after == newest else [NumberedChange(newest, Change(RESET if after else HELLO, {}))]

    def close(self) -> None:
        with self._lock:
            self._closed = True
            for listener in self._listeners:
                listener.deliver(None)
