"""The coordinator's side of the broker connection: messages out, and messages in."""

import logging
import queue
import time
from collections import defaultdict, deque
from collections.abc import Iterator, Sequence
from functools import partial
from queue import Queue
from typing import Any, Final

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.command_queue import ErrorGuard
from bitfleet.aggregator.storage import outbox
from bitfleet.aggregator.storage.store import JobSession, Store
from bitfleet.aggregator.storage.tables import Outgoing
from bitfleet.aggregator.transport.mqtt.connection import Link, PacketTooLarge, Received, Sent
from bitfleet.protocol.wire.topics import TopicKind

# --- sending the rows of the outbox, and deleting those that the broker has acknowledged ---

SEND_BATCH: Final = 250
"""The number of messages signed and sent before events get a turn. This takes up to 0.1 s."""

log = logging.getLogger("bitfleet.aggregator")


class Publisher:
    """Rows usually come straight from the transaction that stored them. After a gap, they are read again.

    Attributes:
        has_more: whether the last batch left unsent rows in the database.
    """

    def __init__(self, store: Store, link: Link) -> None:
        self._store = store
        self._link = link
        self.has_more = False
        self._handed = 0
        """The newest row that was passed to the link."""
        self._posted = list[Outgoing]()
        """Rows not yet passed to the link. While `_is_behind` is true, only the database has all of them."""
        self._is_behind = True
        self._acknowledged = set[int]()
        """Rows that the broker has acknowledged but that are still in the outbox."""
        self._awaited = defaultdict[str, set[int]](set)
        """For each job, the rows that must leave the outbox before its round can advance."""

    def on_commit(self, session: JobSession) -> None:
        self._posted += session.info.pop(outbox.POSTED, [])
        self._is_behind |= session.info.pop(outbox.POSTED_MANY, False)

    def on_connected(self) -> None:
        """Everything that is unacknowledged is sent again."""
        self._handed = 0
        self._is_behind = True

    def on_sent(self, sent: Sent) -> None:
        if (row := self._link.settle(sent)) is not None:
            self._acknowledged.add(row)

    def flush(self) -> None:
        rows = self._posted
        self._posted = []
        self.has_more = False
        if not self._link.connected:
            self._is_behind = True
            return
        self._is_behind |= len(rows) > SEND_BATCH
        if self._is_behind:
            with self._store.reading() as session:
                rows = outbox.pending(session, self._handed, SEND_BATCH)
        has_more = self._is_behind and len(rows) == SEND_BATCH
        self._is_behind = True  # until the link has them all
        newest = {row.topic: row for row in rows if row.retain}
        for row in rows:
            self._handed = row.id
            is_superseded = row.retain and row is not newest[row.topic]
            if row.id not in self._acknowledged and not is_superseded:
                self._publish(row)
        self._is_behind = self.has_more = has_more

    def _publish(self, row: Outgoing) -> None:
        try:
            self._link.publish(row)
        except PacketTooLarge as error:
            log.error("%s; dropped", error)  # noqa: TRY400 (no traceback needed)
            with self._store.transaction() as session:
                outbox.done(session, row.id)
        else:
            if row.round is not None:
                self._awaited[row.job].add(row.id)

    @property
    def has_acknowledged(self) -> bool:
        return bool(self._acknowledged)

    @property
    def frees_a_round(self) -> bool:
        """Whether the broker has acknowledged everything that some job's round is waiting for."""
        return any(rows and rows <= self._acknowledged for rows in self._awaited.values())

    def delete_acknowledged(self) -> None:
        """If this fails, a restart may resend them, which is harmless."""
        if self._acknowledged:
            with self._store.transaction() as session:
                outbox.done(session, *self._acknowledged)

    def forget_acknowledged(self) -> None:
        """Call this once their deletion is committed."""
        for rows in self._awaited.values():
            rows.difference_update(self._acknowledged)
        self._acknowledged.clear()


# --- handling the devices' messages in batches ---
# Messages that arrive together share one transaction, so a hundred of them need only one sync of the disk. If one of
# them fails, the transaction is rolled back and they are handled one by one. If they take long, they get several turns.
#
# Telemetry, and acknowledgements that no round waits for, are written later, together with others.

TICK_S: Final = 0.2
"""How long to block on the queue."""
BATCH_WINDOW_S: Final = 0.003
"""How long to wait for more messages to batch, since an update's chunks closely follow its manifest."""
BATCH: Final = 96
"""The most events that are handled before the outbox and the rounds get a turn."""
MESSAGES_S: Final = 0.3
"""After this much processor time, the further messages of a batch wait for the next turn."""
PREFETCH_ABOVE: Final = 8
"""For up to this many messages, loading rows individually is faster than prefetching them."""
TELEMETRY_S: Final = 5.0
"""How long telemetry is buffered."""

Turns = Iterator[None]
"""Work that yields whenever it has used up a turn and has more to do."""


class Inbox:
    """The coordinator's side of the queue of events.

    Attributes:
        read_until_s: all messages that arrived before this time have left the queue.
    """

    def __init__(self, fleet: FleetContext, events: Queue[Any], publisher: Publisher, guard: ErrorGuard) -> None:
        self._fleet = fleet
        self._events = events
        self._publisher = publisher
        self._guard = guard
        self.read_until_s = 0.0
        self._read_at_s = time.monotonic()
        self._telemetry = list[Received]()
        self._telemetry_due_s = 0.0

    @property
    def lag_s(self) -> float:
        """Seconds since the queue was last read: normally a tick, during a long step its duration."""
        return time.monotonic() - self._read_at_s

    @property
    def is_telemetry_due(self) -> bool:
        return time.monotonic() >= self._telemetry_due_s or len(self._telemetry) >= BATCH

    def take_events(self, *, waits: bool) -> list[Any]:
        """Take a batch from the queue. If it `waits`, wait up to one tick for the first."""
        events: list[Any] = []
        self._read_at_s = time.monotonic()
        try:
            events.append(self._events.get(timeout=TICK_S if waits else 0.0))
            if isinstance(events[0], Received):
                time.sleep(BATCH_WINDOW_S)
            while len(events) < BATCH:
                events.append(self._events.get_nowait())
        except queue.Empty:
            self.read_until_s = self._fleet.monotonic()
        else:
            self.read_until_s = max((each.at_s for each in events if isinstance(each, Received)), default=0.0)
        return events

    def handle_batch(self, events: Sequence[Received | Sent]) -> Turns:
        urgent = list[Received]()
        try:
            for each in events:
                if isinstance(each, Sent):
                    self._publisher.on_sent(each)
                elif each.topic.endswith(f"/{TopicKind.TELEMETRY}"):
                    self._telemetry.append(each)
                elif not self._try_chunk(each):
                    urgent.append(each)
            if urgent or self._publisher.frees_a_round:
                yield from self._write(urgent)
        finally:  # acknowledge even after an error, or the broker's send window shrinks permanently
            for each in events:
                if isinstance(each, Received):
                    self._guard.run("acknowledgement to the broker", each.acknowledge)

    def handle_telemetry(self) -> Turns:
        messages = self._telemetry
        self._telemetry = []
        self._telemetry_due_s = time.monotonic() + TELEMETRY_S
        if messages or self._publisher.has_acknowledged:
            yield from self._write(messages)

    def _try_chunk(self, message: Received) -> bool:
        """Try to handle a chunk without a transaction. If this returns False, the message takes the normal path."""
        try:
            return handlers.add_chunk(self._fleet, message.topic, message.data)
        except Exception:  # noqa: BLE001 (reported when it fails again)
            return False

    def _write(self, messages: Sequence[Received]) -> Turns:
        """Handle messages, and delete the acknowledged rows of the outbox."""
        while messages := self._write_for_a_turn(messages):
            yield

    def _write_for_a_turn(self, messages: Sequence[Received]) -> deque[Received]:
        """Return the messages that are left."""
        left = deque(messages)
        if not self._try_batch(left):
            left = deque(messages)
            for message in _take_for_a_turn(left):
                self._guard.run(f"message on {message.topic}", partial(self._receive, message))
            self._guard.run("acknowledged messages", self._publisher.delete_acknowledged)
        return left

    def _try_batch(self, messages: deque[Received]) -> bool:
        """Take messages, and handle them in one transaction. Return False if it was rolled back."""
        try:
            with self._fleet.store.together() as session:
                if len(messages) > PREFETCH_ABOVE:
                    handlers.prefetch(session, self._fleet, [each.topic for each in messages])
                for message in _take_for_a_turn(messages):
                    self._receive(message)
                self._publisher.delete_acknowledged()
        except Exception:  # noqa: BLE001
            return False
        self._publisher.forget_acknowledged()
        return True

    def _receive(self, message: Received) -> None:
        handle = partial(handlers.on_message, retained=True) if message.retained else handlers.on_message
        handle(self._fleet, message.topic, message.data, message.at_s)


def _take_for_a_turn(messages: deque[Received]) -> Iterator[Received]:
    """Remove and yield messages until the caller has spent `MESSAGES_S` on them."""
    until_s = time.thread_time() + MESSAGES_S
    while messages:
        yield messages.popleft()
        if time.thread_time() >= until_s:
            return
