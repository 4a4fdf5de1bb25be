"""The real aggregator without a broker or a thread of its own. Its caller steps it, on a simulated clock."""

from collections.abc import Callable
from dataclasses import dataclass
from threading import Event
from typing import Final

from sqlalchemy import event
from sqlalchemy.orm import Session

from bitfleet.aggregator.context import FleetContext, JobContext, ignore
from bitfleet.aggregator.models import quantizing
from bitfleet.aggregator.server.stepping import step
from bitfleet.aggregator.storage import outbox
from bitfleet.protocol.wire.messages import Message

_PROGRESS_S: Final = 0.2

Receiver = Callable[[str, Message], object]
"""Called with a device's name and a message for it. The name is empty if the message is for all devices."""
QuantizingProgress = Callable[[str, float], object]
"""Called with the rung that is being quantized, and the fraction that is done."""


@dataclass
class Clock:
    """A wall clock that may be set, and a monotonic one that only moves forward."""

    wall_s: float = 1.8e9
    steady_s: float = 50.0

    def wall(self) -> float:
        return self.wall_s

    def steady(self) -> float:
        return self.steady_s

    def pass_(self, seconds: float) -> None:
        self.wall_s += seconds
        self.steady_s += seconds


class Stepper:
    """Takes the place of the coordinator and the broker: steps a fleet's jobs, and passes its messages to `receive`."""

    def __init__(self, fleet: FleetContext, receive: Receiver) -> None:
        self.fleet = fleet
        self._receive = receive
        self._may_have_messages = True
        self._woken = Event()
        fleet.wake = self._woken.set
        event.listen(fleet.store.writer, "after_commit", self._on_commit)

    def _on_commit(self, session: Session) -> None:
        self._may_have_messages |= outbox.POSTED in session.info or outbox.POSTED_MANY in session.info

    def run_until_idle(self) -> bool:
        """Go on until the fleet waits for its devices, the clock or quantizing. Return whether anything happened."""
        was_busy = False
        while any([self.advance(), self.deliver()]):
            was_busy = True
        return was_busy

    def advance(self) -> bool:
        """Take one step in each job, and return whether any did something."""
        moved = [self.step_job(context) for context in self.fleet.jobs.values()]
        return any(moved)

    def step_job(self, context: JobContext) -> bool:
        return step(context).has_moved

    def deliver(self) -> bool:
        """Empty the outbox, and return whether it had any messages."""
        has_delivered = False
        while self._may_have_messages:  # a device may answer immediately
            self._may_have_messages = False
            with self.fleet.store.transaction() as session:
                rows = outbox.pending(session)
                outbox.done(session, *(row.id for row in rows))
            for row in rows:
                self._receive(_addressee(row.topic), outbox.message_of(row))
                has_delivered = True
        return has_delivered

    def finish_quantizing(self, on_progress: QuantizingProgress = ignore) -> bool:
        """Wait for networks that are being quantized, and return whether there were any."""
        busy = [context for context in self.fleet.jobs.values() if quantizing.is_running(context)]
        for context in busy:
            while under_way := quantizing.under_way(context):
                on_progress(*under_way)
                self._woken.wait(_PROGRESS_S)
                self._woken.clear()
                quantizing.collect(context)
        return bool(busy)


def _addressee(topic: str) -> str:
    _, _, _, place, *rest = topic.split("/")
    return rest[0] if place == "d" else ""
