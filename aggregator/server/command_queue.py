"""How the coordinator's thread runs functions: those of other threads go ahead of messages, and no error ends it."""

import logging
import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from queue import Queue
from typing import Any, Final, TypeVar

from bitfleet.aggregator.context import FleetContext
from bitfleet.aggregator.errors import Busy
from bitfleet.aggregator.storage.database import DatabaseTaken, is_disk_full
from bitfleet.aggregator.transport.mqtt.presence import FleetNameTaken
from bitfleet.common.threads import fulfil

T = TypeVar("T")

PATIENCE_S: Final = 30.0
"""How long a command waits for its turn: a job that trains a ResNet18 from scratch exports for ten seconds."""
STOPPING: Final = "the aggregator is stopping"


@dataclass(frozen=True, slots=True)
class _Command:
    run: Callable[[], Any]
    result: Future[Any]


class CommandQueue:
    """`submit` and `put` are thread-safe. The other methods belong to the coordinator's thread.

    Attributes:
        events: the queue that the coordinator blocks on, into which the link puts its events.
        stopping: once it is set, commands are rejected.
    """

    def __init__(self, events: Queue[Any]) -> None:
        self.events = events
        self.stopping = threading.Event()
        self._waiting = deque[_Command]()

    def submit(self, run: Callable[[], T], patience_s: float = PATIENCE_S) -> T:
        """Run `run` on the coordinator thread; return its result or raise its error.

        Raises:
            Busy: it was not started within `patience_s`.
        """
        if self.stopping.is_set():
            raise Busy(STOPPING)
        result = self.put(run)
        try:
            return result.result(patience_s)
        except TimeoutError as error:
            if result.cancel():
                raise Busy(f"the aggregator was busy for {patience_s:g} s; try again") from error
            raise

    def put(self, run: Callable[[], T]) -> Future[T]:
        result = Future[T]()
        self._waiting.append(_Command(run, result))
        self.events.put(None)  # ends the wait for an event
        return result

    def run_waiting(self, before_each: Callable[[], object]) -> None:
        """Run those that are waiting now. A stream of them must not hold up the messages."""
        for _ in range(len(self._waiting)):
            command = self._waiting.popleft()
            if command.result.set_running_or_notify_cancel():
                before_each()
                fulfil(command.result, command.run)

    def reject_waiting(self) -> None:
        while self._waiting:
            result = self._waiting.popleft().result
            if result.set_running_or_notify_cancel():
                result.set_exception(Busy(STOPPING))


log = logging.getLogger("bitfleet.aggregator")


class ErrorGuard:
    """Logs errors. Only another aggregator with the same database or fleet name stops this one.

    Attributes:
        stopping: set when the thread should end.
        fatal: the error that has set it, if any.
    """

    def __init__(self, fleet: FleetContext, stopping: threading.Event) -> None:
        self._fleet = fleet
        self.stopping = stopping
        self.fatal: DatabaseTaken | FleetNameTaken | None = None

    def run(self, what: str, act: Callable[[], object]) -> None:
        try:
            act()
        except Exception as error:  # noqa: BLE001 (one bad message must not stop the fleet)
            self.report(what, error)

    def report(self, what: str, error: Exception) -> None:
        if isinstance(error, DatabaseTaken | FleetNameTaken):
            self.fatal = error  # this process's cached state may be outdated
            self.stopping.set()
        elif is_disk_full(error):
            where = self._fleet.blobs.folder if isinstance(error, OSError) else self._fleet.store.database
            log.error("%s: the disk of %s is full; free up space, accepted updates are safe", what, where)
        else:
            log.error("%s: %s", what, error, exc_info=error)
