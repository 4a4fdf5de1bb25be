"""Functions that other threads want the coordinator to run. They go ahead of queued messages."""

import threading
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from queue import Queue
from typing import Any, Final, TypeVar

from bitfleet.aggregator.errors import Busy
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
