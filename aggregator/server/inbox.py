"""Handles the devices' messages in batches.

Messages that arrive together share one transaction, so a hundred of them need only one sync of the disk. If one of them
fails, the transaction is rolled back and they are handled one by one. If they take long, they get several turns.

Telemetry, and acknowledgements that no round waits for, are written later, together with others.
"""

import queue
import time
from collections import deque
from collections.abc import Iterator, Sequence
from functools import partial
from queue import Queue
from typing import Any, Final

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.error_guard import ErrorGuard
from bitfleet.aggregator.server.publisher import Publisher
from bitfleet.aggregator.transport.mqtt.connection import Received, Sent
from bitfleet.protocol.wire.topics import TopicKind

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
