"""The coordinator thread, the only one that writes to the database, so that there are no write conflicts.

It gives turns to the inbox, housekeeping, the publisher and the job loop. Waiting commands run after each turn.
"""

import logging
import time
from collections.abc import Callable
from functools import partial
from itertools import groupby
from typing import Final

from sqlalchemy import event

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import liveness, telemetry_interval_s
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.scheduler.tasks import announce_state, newest_round
from bitfleet.aggregator.server.command_queue import CommandQueue, ErrorGuard
from bitfleet.aggregator.server.job_loop import STEPS_S, JobLoop
from bitfleet.aggregator.server.messaging import Inbox, Publisher, Turns
from bitfleet.aggregator.storage import audit, history
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.transport.mqtt.connection import Connection, ForeignState, Link, Received, Sent
from bitfleet.aggregator.transport.mqtt.presence import REMEDY, FleetNameTaken
from bitfleet.common.memory import release_memory

# --- periodic chores, which belong to no job ---

CHORES_EVERY_S: Final = 10.0
"""How often they run. Advancing a rollout of agents reads every device."""


class Housekeeping:
    """`resume` does a turn of a command that was interrupted, and returns whether there was one."""

    def __init__(self, fleet: FleetContext, link: Link, guard: ErrorGuard, resume: Callable[[], bool]) -> None:
        self._fleet = fleet
        self._link = link
        self._guard = guard
        self._resume = resume
        self._due_s = 0.0
        self._resume_at_s = 0.0
        self._thinned_on = -1.0
        """The day on which old history was last thinned."""

    def run_due_chores(self) -> bool:
        """Return whether an interrupted command may have more to do."""
        fleet = self._fleet
        if time.monotonic() >= self._resume_at_s:
            self._guard.run("an interrupted command", self._resume_command)
        if time.monotonic() >= self._due_s:
            self._due_s = time.monotonic() + CHORES_EVERY_S
            self._guard.run("agent rollout", partial(rollout.advance, fleet))
            self._guard.run("the audit log", partial(audit.collect, fleet.blobs.folder.parent, fleet.store))
            self._guard.run("old history", self._thin_history)
            self._guard.run("the telemetry interval", self._set_telemetry_interval)
            release_memory()
        return not self._resume_at_s

    def _resume_command(self) -> None:
        self._resume_at_s = time.monotonic() + CHORES_EVERY_S
        if self._resume():
            self._resume_at_s = 0.0

    def _thin_history(self) -> None:
        """Thin old history at startup and once a day."""
        day = self._fleet.clock() // history.DAY_S
        if day != self._thinned_on:
            with self._fleet.store.transaction() as session:
                history.thin(session, self._fleet.clock())
            self._thinned_on = day

    def _set_telemetry_interval(self) -> None:
        with self._fleet.store.reading() as session:
            self._fleet.presence.interval_s = telemetry_interval_s(session)
        self._link.set_telemetry_interval(self._fleet.presence.interval_s)


# --- the thread ---

log = logging.getLogger("bitfleet.aggregator")


class Coordinator:
    """The thread that changes the state of all jobs.

    Args:
        fleet: the fleet whose jobs it runs.
        link: the connection, which puts its events into `commands.events`.
        commands: what other threads submit.
        on_connected: called after each connection to the broker, which may have lost retained messages.
        resume: does a turn of a command that was interrupted, and returns whether there was one.

    Attributes:
        longest_turn_s: the processor time of the longest turn so far.
    """

    def __init__(
        self,
        fleet: FleetContext,
        link: Link,
        commands: CommandQueue,
        on_connected: Callable[[], object] = lambda: None,
        resume: Callable[[], bool] = lambda: False,
    ) -> None:
        self._fleet = fleet
        self._link = link
        self.commands = commands
        self._on_connected = on_connected
        self._guard = ErrorGuard(fleet, commands.stopping)
        self._publisher = Publisher(fleet.store, link)
        self._inbox = Inbox(fleet, commands.events, self._publisher, self._guard)
        self._jobs = JobLoop(fleet, self._publisher, self._guard)
        self._housekeeping = Housekeeping(fleet, link, self._guard, resume)
        self.longest_turn_s = 0.0
        self._turn_began_s = 0.0
        self._next_check_s = 0.0
        """When to next advance rounds and flush the outbox. Every commit makes this due immediately."""
        self._is_unfinished = False
        """Whether the last turn has left work for the next."""
        self._are_steps_put_off = False
        """Whether housekeeping and the outbox have used up the last turn. That never happens twice in a row."""
        event.listen(fleet.store.writer, "after_commit", self._on_commit)

    @property
    def waiting(self) -> int:
        return self.commands.events.qsize()

    @property
    def lag_s(self) -> float:
        return self._inbox.lag_s

    def run(self) -> None:
        """Run until `stop` is called.

        Raises:
            DatabaseTaken: another aggregator writes to the database, or has done so.
            FleetNameTaken: another aggregator serves a fleet of this name on the broker, and this one has no devices.
        """
        self._fleet.lag_s = lambda: self.lag_s
        self._turn_began_s = time.thread_time()
        self._end_turn()
        while not self.commands.stopping.is_set():
            for turn in (self._handle_events, self._handle_due_telemetry, self._advance_if_due):
                self._take_turn(turn)
        if self._guard.fatal is None:
            self._share_turns(self._inbox.handle_telemetry())
        while self._inbox.take_events(waits=True):  # a command may be on its way into the queue
            pass
        self.commands.reject_waiting()
        if self._guard.fatal is not None:
            raise self._guard.fatal

    def stop(self) -> None:
        """Make `run` return soon. Safe to call from any thread or signal handler."""
        self.commands.stopping.set()

    def wake(self) -> None:
        """Request a check of the rounds. Thread-safe."""
        self.commands.put(self._check_soon)

    def _check_soon(self) -> None:
        self._jobs.wake()
        self._next_check_s = 0.0

    def _on_commit(self, session: JobSession) -> None:
        self._publisher.on_commit(session)
        self._next_check_s = 0.0

    # --- turns ---

    def _take_turn(self, turn: Callable[[], None]) -> None:
        self._guard.run("the coordinator", turn)
        self._end_turn()

    def _end_turn(self) -> None:
        """Give the waiting commands a turn of their own. They may change what is only in memory, so jobs are woken."""
        self._time_turn()
        self._guard.run("the coordinator", partial(self.commands.run_waiting, before_each=self._jobs.wake))
        self._time_turn()

    def _time_turn(self) -> None:
        now_s = time.thread_time()
        self.longest_turn_s = max(self.longest_turn_s, now_s - self._turn_began_s)
        self._turn_began_s = now_s

    def _share_turns(self, turns: Turns) -> None:
        """Let commands and rounds go on between the turns of a long batch of messages."""
        for _ in turns:
            self._end_turn()
            self._take_turn(self._advance_if_due)

    def _handle_events(self) -> None:
        taken = filter(None, self._inbox.take_events(waits=not self._is_unfinished))
        for is_traffic, events in groupby(taken, lambda each: isinstance(each, Received | Sent)):
            if is_traffic:
                self._guard.run("messages", partial(self._share_turns, self._inbox.handle_batch(list(events))))
            else:
                for each in events:
                    self._guard.run("an event", partial(self._handle_broker_event, each))

    def _handle_due_telemetry(self) -> None:
        if self._inbox.is_telemetry_due:
            self._share_turns(self._inbox.handle_telemetry())
            self._guard.run("silent devices", partial(liveness.expire, self._fleet, self._inbox.read_until_s))

    def _advance_if_due(self) -> None:
        if not self.commands.stopping.is_set() and self._fleet.rival.take_answer():
            self._link.repeat_state()
            if not self._fleet.rival.warning:
                self._repeat_retained()
        if time.monotonic() >= self._next_check_s:
            self._is_unfinished = self._advance()
            has_more = self._is_unfinished or self._publisher.has_more
            self._next_check_s = time.monotonic() + (0.0 if has_more else self._jobs.rest_s())

    def _advance(self) -> bool:
        """Return whether work is left for the next turn."""
        until_s = time.thread_time() + STEPS_S
        has_chores = self._housekeeping.run_due_chores()
        self._guard.run("the outbox", self._publisher.flush)
        self._are_steps_put_off = time.thread_time() > until_s and not self._are_steps_put_off
        return self._are_steps_put_off or self._jobs.advance_due_jobs() or has_chores

    # --- the connection to the broker ---

    def _handle_broker_event(self, event: Connection | ForeignState) -> None:
        match event:
            case Connection(up, detail):
                self._check_soon()
                log.log(logging.INFO if up else logging.WARNING, "%s", detail)
                if up:
                    self._handle_connected()
                else:
                    self._fleet.presence.on_disconnected()
            case ForeignState(online=True, retained=retained):
                if self._fleet.rival.on_online(retained=retained) and self._may_give_way():
                    raise FleetNameTaken(f"{self._fleet.rival.warning}; {REMEDY}")
            case ForeignState(retained=False):
                self._fleet.rival.on_offline()

    def _handle_connected(self) -> None:
        self._share_turns(self._inbox.handle_telemetry())  # that of the previous connection is no sign of life
        self._fleet.presence.on_connected()
        if not self._fleet.presence.own_broker:
            self._fleet.rival.on_connected()
        self._publisher.on_connected()
        self._repeat_retained()

    def _repeat_retained(self) -> None:
        for context in self._fleet.jobs.values():
            self._guard.run("the state of the round", partial(_repeat_round, context))
        self._guard.run("announcements after connecting", self._on_connected)

    def _may_give_way(self) -> bool:
        """Whether this aggregator uses an external broker and has no devices."""
        with self._fleet.store.reading() as session:
            return not (self._fleet.presence.own_broker or devices.newest_joined_at(session))


def _repeat_round(context: JobContext) -> None:
    """Publish the retained state again, which the embedded broker loses when it restarts."""
    with context.store.transaction() as session:
        current = newest_round(session)
        if current is not None:
            announce_state(session, context, current, versions.current(session).version)
