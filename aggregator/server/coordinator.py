"""The coordinator thread, the only one that writes: it handles messages, sends what is due, and advances rounds.

Every change of the database happens here, so there are no write conflicts. HTTP threads pass functions to `submit` and
wait for the result. These commands go ahead of queued messages, and wait only for the turn that is under way.

Messages that arrive together share one transaction, so a hundred of them need only one sync of the disk. If one of them
fails, the transaction is rolled back and they are handled one by one. If they take long, they get several turns.

A job that has nothing to do is stepped again when a table that it has read changes, when it is woken, or when its time
comes. Telemetry and acknowledgements that no round waits for are written later, together with others.
"""

import logging
import queue
import threading
import time
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from itertools import groupby
from queue import Queue
from typing import Any, Final, TypeVar

from sqlalchemy import event

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import liveness, telemetry_interval_s
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.maintenance import repair
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.models import release, versions
from bitfleet.aggregator.mqtt.connection import Connection, ForeignState, Link, PacketTooLarge, Received, Sent
from bitfleet.aggregator.mqtt.presence import REMEDY, FleetNameTaken
from bitfleet.aggregator.server import handlers
from bitfleet.aggregator.server.stepping import step
from bitfleet.aggregator.storage import audit, history, outbox
from bitfleet.aggregator.storage.databases import DatabaseTaken, is_disk_full
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.table_access import TableAccess
from bitfleet.aggregator.storage.tables import Outgoing
from bitfleet.aggregator.tasks import announce_state, newest_round
from bitfleet.common.heap import release_memory
from bitfleet.common.threads import fulfil
from bitfleet.export.errors import ExportError
from bitfleet.protocol.wire.topics import TopicKind

T = TypeVar("T")

TICK_S: Final = 0.2
"""How long to block on the queue."""
BATCH_WINDOW_S: Final = 0.003
"""How long to wait for more messages to batch, since an update's chunks closely follow its manifest."""
POLL_INTERVAL_S: Final = 5.0
"""How long telemetry is buffered, and how often rounds are polled (a pause may have ended, or disk space freed up)."""
BATCH: Final = 96
"""The most events that are handled before the outbox and the rounds get a turn."""
MESSAGES_S: Final = 0.3
"""After this much processor time, the further messages of a batch wait for the next turn."""
SEND_BATCH: Final = 1000
"""The number of messages signed and sent before events get a turn. This takes about 0.1 s."""
STEPS_S: Final = 0.1
"""After this long, a job's further steps wait for the next turn."""
PREFETCH_ABOVE: Final = 8
"""For up to this many messages, loading rows individually is faster than prefetching them."""
LARGE: Final = 1_000_000
"""Networks with this many parameters are slow to merge and export.

Each round state is then published before the next step, so that no device starts training for a closed round.
"""
PATIENCE_S: Final = 30.0
"""How long a command waits for its turn: a job that trains a ResNet18 from scratch exports for ten seconds."""
ROLL_OUT_S: Final = 10.0
"""How often to advance agent rollouts (which reads every device) and update the telemetry interval."""
LOOKING_SHARE: Final = 0.1
"""In a large fleet, the share of time spent looking for the next step of a round."""
LOOKING_WINDOW_S: Final = 20.0
"""The time over which that share is averaged. A slow board may then take the few looks of a label without a pause."""
FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 60.0
STOPPING: Final = "the aggregator is stopping"

log = logging.getLogger("bitfleet.aggregator")


class Busy(Exception):
    """A command was not started in time, and will not run later."""


@dataclass(frozen=True, slots=True)
class _Command:
    run: Callable[[], Any]
    result: Future[Any]


@dataclass(slots=True)
class _Backoff:
    """The retry delay of a failed job. Other jobs keep running."""

    pause_s: float = 0.0
    until: float = 0.0
    looking_paid_s: float = 0.0

    def fail(self) -> None:
        """Double the pause."""
        self.pause_s = min(max(2 * self.pause_s, FIRST_PAUSE_S), LONGEST_PAUSE_S)
        self.until = time.monotonic() + self.pause_s

    def rest(self, took_s: float) -> None:
        """Pause if looks that found nothing to do exceed their share. Every message would trigger the next."""
        now_s = time.monotonic()
        paid_s = max(self.looking_paid_s, now_s - LOOKING_WINDOW_S) + took_s / LOOKING_SHARE
        self.until = self.looking_paid_s = min(paid_s, now_s + POLL_INTERVAL_S)


@dataclass(frozen=True, slots=True)
class _Idle:
    """A job's last step had nothing to do. That holds until `until_s`, unless one of these tables changes."""

    tables: set[str]
    until_s: float


class Coordinator:
    """The thread that changes the state of all jobs.

    Args:
        fleet: the fleet whose jobs it runs.
        link: the connection, which puts its events into `inbox`.
        inbox: events, in order.
        on_connected: called after each connection to the broker, which may have lost retained messages.

    Attributes:
        resume: does a turn of a command that was interrupted, and returns whether there was one.
        longest_turn_s: the processor time of the longest turn so far.
    """

    def __init__(
        self, fleet: FleetContext, link: Link, inbox: Queue[Any], on_connected: Callable[[], object] = lambda: None
    ) -> None:
        self._fleet = fleet
        self._link = link
        self._inbox = inbox
        self._on_connected = on_connected
        self.resume: Callable[[], bool] = lambda: False
        self.longest_turn_s = 0.0
        self._turn_began_s = 0.0
        self._commands = deque[_Command]()
        self._store = fleet.store
        self._stopping = threading.Event()
        self._next_check_s = 0.0
        """When to next advance rounds and flush the outbox. Every commit makes this due immediately."""
        event.listen(self._store.writer, "after_commit", self._committed)
        self._roll_out_at_s = 0.0
        self._resume_at_s = 0.0
        self._is_unfinished = False
        """Whether the last turn has left work for the next."""
        self._are_steps_put_off = False
        """Whether maintenance and the outbox have used up the last turn. That never happens twice in a row."""
        self._thinned_on = -1.0
        """The day on which old history was last thinned."""
        self._telemetry = list[Received]()
        """Telemetry that is buffered until `_telemetry_due_s`, or until there is a full batch."""
        self._telemetry_due_s = 0.0
        self._handed = 0
        """The newest outbox row that was passed to the link."""
        self._posted = list[Outgoing]()
        """Outbox rows not yet passed to the link. While `_behind` is true, only the database has all of them."""
        self._behind = True
        self._has_more = False
        """Whether the last batch left unsent rows in the database."""
        self._acknowledged = set[int]()
        """Rows that the broker has acknowledged but that are still in the outbox."""
        self._awaited = defaultdict[str, set[int]](set)
        """For each job, the rows that must leave the outbox before its round can advance."""
        self._backoff = defaultdict[str, _Backoff](_Backoff)
        self._idle = dict[str, _Idle]()
        self._tables = TableAccess()
        self._tables.watch(self._store.engine)
        self._last_check_s = time.monotonic()
        self._read_until_s = 0.0
        """All messages that arrived before this time have left the queue."""
        self._taken: DatabaseTaken | FleetNameTaken | None = None

    @property
    def waiting(self) -> int:
        return self._inbox.qsize()

    @property
    def lag_s(self) -> float:
        """Seconds since the queue was last read: normally a tick, during a long step its duration."""
        return time.monotonic() - self._last_check_s

    def run(self) -> None:
        """Run until `stop` is called.

        Raises:
            DatabaseTaken: another aggregator writes to the database, or has done so.
            FleetNameTaken: another aggregator serves a fleet of this name on the broker, and this one has no devices.
        """
        self._fleet.lag_s = lambda: self.lag_s
        self._turn_began_s = time.thread_time()
        self._end_turn()
        while not self._stopping.is_set():
            for turn in (self._handle_events, self._handle_due_telemetry, self._move_if_due):
                self._take_turn(turn)
        if self._taken is None:
            self._handle_telemetry()
        self._drain()
        if self._taken is not None:
            raise self._taken

    def stop(self) -> None:
        """Make `run` return soon. Safe to call from any thread or signal handler."""
        self._stopping.set()

    def wake(self) -> None:
        """Request a check of the rounds. Thread-safe."""
        self._queue(_Command(self._check_soon, Future()))

    def _queue(self, command: _Command) -> None:
        self._commands.append(command)
        self._inbox.put(None)  # ends the wait for an event

    def _check_soon(self) -> None:
        self._idle.clear()
        self._next_check_s = 0.0

    def submit(self, run: Callable[[], T], patience_s: float = PATIENCE_S) -> T:
        """Run `run` on the coordinator thread; return its result or raise its error.

        Raises:
            Busy: it was not started within `patience_s`.
        """
        if self._stopping.is_set():
            raise Busy(STOPPING)
        result: Future[T] = Future()
        self._queue(_Command(run, result))
        try:
            return result.result(patience_s)
        except TimeoutError as error:
            if result.cancel():
                raise Busy(f"the aggregator was busy for {patience_s:g} s; try again") from error
            raise

    def _take_turn(self, turn: Callable[[], None]) -> None:
        self._guarded("the coordinator", turn)
        self._end_turn()

    def _end_turn(self) -> None:
        """Give the waiting commands a turn of their own."""
        self._time_turn()
        self._guarded("the coordinator", self._run_commands)
        self._time_turn()

    def _time_turn(self) -> None:
        now_s = time.thread_time()
        self.longest_turn_s = max(self.longest_turn_s, now_s - self._turn_began_s)
        self._turn_began_s = now_s

    def _handle_events(self) -> None:
        taken = filter(None, self._take())
        for said_by_broker, events in groupby(taken, lambda each: isinstance(each, Received | Sent)):
            if said_by_broker:
                self._guarded("messages", partial(self._handle_together, list(events)))
            else:
                for each in events:
                    self._guarded("an event", partial(self._handle, each))

    def _handle_due_telemetry(self) -> None:
        if time.monotonic() >= self._telemetry_due_s or len(self._telemetry) >= BATCH:
            self._handle_telemetry()
            self._guarded("silent devices", partial(liveness.expire, self._fleet, self._read_until_s))

    def _move_if_due(self) -> None:
        if not self._stopping.is_set() and self._fleet.rival.take_answer():
            self._link.repeat_state()
            if not self._fleet.rival.warning:
                self._repeat_retained()
        if time.monotonic() >= self._next_check_s:
            self._move_all()
            self._next_check_s = time.monotonic() + self._rest_s()

    def _run_commands(self) -> None:
        """Run those that are waiting now. A stream of them must not hold up the messages."""
        for _ in range(len(self._commands)):
            command = self._commands.popleft()
            if command.result.set_running_or_notify_cancel():
                self._idle.clear()  # a command may also change what is only in memory
                fulfil(command.result, command.run)

    def _committed(self, session: JobSession) -> None:
        self._posted += session.info.pop(outbox.POSTED, [])
        self._behind |= session.info.pop(outbox.POSTED_MANY, False)
        self._next_check_s = 0.0

    def _rest_s(self) -> float:
        """Return the seconds until the next deadline, retry or poll. 0 if one is due, or there is more to send."""
        if (
            self._has_more
            or self._is_unfinished
            or any(idle.until_s <= time.monotonic() for idle in self._idle.values())
        ):
            return 0.0
        times_s = [backoff.until for backoff in self._backoff.values()]
        times_s += [idle.until_s for idle in self._idle.values()]
        return _until_next([at_s - time.monotonic() for at_s in times_s])

    def _move_all(self) -> None:
        self._is_unfinished = False
        until_s = time.thread_time() + STEPS_S
        if time.monotonic() >= self._resume_at_s:
            self._guarded("an interrupted command", self._resume_command)
        if time.monotonic() >= self._roll_out_at_s:
            self._roll_out_at_s = time.monotonic() + ROLL_OUT_S
            self._guarded("agent rollout", partial(rollout.advance, self._fleet))
            self._guarded("the audit log", partial(audit.collect, self._fleet.blobs.folder.parent, self._store))
            self._guarded("old history", self._thin_history)
            self._guarded("the telemetry interval", self._set_telemetry_interval)
            release_memory()
        self._guarded("the outbox", self._flush)
        self._are_steps_put_off = time.thread_time() > until_s and not self._are_steps_put_off
        if self._are_steps_put_off:
            self._is_unfinished = True
            return
        for context in self._fleet.jobs.values():
            if self._is_due(context.name):
                self._move(context)

    def _resume_command(self) -> None:
        self._resume_at_s = time.monotonic() + ROLL_OUT_S
        if self.resume():
            self._resume_at_s = 0.0
            self._is_unfinished = True

    def _is_due(self, job: str) -> bool:
        self._end_outdated_idling()
        return job not in self._idle and time.monotonic() >= self._backoff[job].until

    def _end_outdated_idling(self) -> None:
        written = self._tables.take_written()
        for job, idle in list(self._idle.items()):
            if time.monotonic() >= idle.until_s or not written.isdisjoint(idle.tables):
                del self._idle[job]

    def _step(self, context: JobContext) -> bool:
        """Take one step, and return whether it did anything. If not, note what it has depended on."""
        self._end_outdated_idling()
        self._tables.take_read()
        taken = step(context)
        if not taken.has_moved:
            self._backoff[context.name].rest(taken.rounds_s)
            rest_s = _until_next([context.deadlines.left_s, context.paced_until - self._fleet.clock()])
            self._idle[context.name] = _Idle(self._tables.take_read(), time.monotonic() + rest_s)
        return taken.has_moved

    def _set_telemetry_interval(self) -> None:
        with self._store.reading() as session:
            self._fleet.presence.interval_s = telemetry_interval_s(session)
        self._link.set_telemetry_interval(self._fleet.presence.interval_s)

    def _thin_history(self) -> None:
        """Thin old history at startup and once a day."""
        day = self._fleet.clock() // history.DAY_S
        if day != self._thinned_on:
            with self._store.transaction() as session:
                history.thin(session, self._fleet.clock())
            self._thinned_on = day

    def _take(self) -> list[Any]:
        """Take a batch of events from the queue, waiting up to one tick for the first."""
        events: list[Any] = []
        self._last_check_s = time.monotonic()
        try:
            events.append(self._inbox.get(timeout=0.0 if self._is_unfinished else TICK_S))
            if isinstance(events[0], Received):
                time.sleep(BATCH_WINDOW_S)
            while len(events) < BATCH:
                events.append(self._inbox.get_nowait())
        except queue.Empty:
            self._read_until_s = self._fleet.monotonic()
        else:
            self._read_until_s = max((each.at_s for each in events if isinstance(each, Received)), default=0.0)
        return events

    def _handle_together(self, events: Sequence[Received | Sent]) -> None:
        """Handle messages and acknowledgements in one transaction or, if that fails, individually."""
        urgent = list[Received]()
        try:
            for each in events:
                if isinstance(each, Received):
                    if each.topic.endswith(f"/{TopicKind.TELEMETRY}"):
                        self._telemetry.append(each)
                    elif not self._gathered(each):
                        urgent.append(each)
                elif (row := self._link.settle(each)) is not None:
                    self._acknowledged.add(row)
            self._write(urgent)
        finally:  # acknowledge even after an error, or the broker's send window shrinks permanently
            for each in events:
                if isinstance(each, Received):
                    self._guarded("acknowledgement to the broker", each.acknowledge)

    def _gathered(self, message: Received) -> bool:
        """Try to handle a chunk without a transaction. If this returns False, the message takes the normal path."""
        try:
            return handlers.add_chunk(self._fleet, message.topic, message.data)
        except Exception:  # noqa: BLE001 (reported when it fails again)
            return False

    def _handle_telemetry(self) -> None:
        heard = self._telemetry
        self._telemetry = []
        self._telemetry_due_s = time.monotonic() + POLL_INTERVAL_S
        self._write(heard, late=True)

    def _write(self, messages: Sequence[Received], *, late: bool = False) -> None:
        """Handle messages and delete acknowledged rows.

        Without messages, this writes only if `late` is true or the deletion unblocks a round.
        """
        if not (messages or (self._acknowledged if late else self._frees_a_round())):
            return
        while left := self._write_for_a_turn(messages):
            messages = left
            self._end_turn()
            self._take_turn(self._move_if_due)

    def _write_for_a_turn(self, messages: Sequence[Received]) -> deque[Received]:
        """Return the messages that are left."""
        left = deque(messages)
        if not self._try_batch(left):
            left = deque(messages)
            for message in _take_for_a_turn(left):
                self._guarded(f"message on {message.topic}", partial(self._receive, message))
            self._guarded("acknowledged messages", self._forget_acknowledged)
        return left

    def _frees_a_round(self) -> bool:
        """Whether the broker has acknowledged everything that some job's round is waiting for."""
        return any(rows and rows <= self._acknowledged for rows in self._awaited.values())

    def _try_batch(self, messages: deque[Received]) -> bool:
        """Take messages, and handle them in one transaction. Return False if it was rolled back."""
        try:
            with self._store.together() as session:
                if len(messages) > PREFETCH_ABOVE:
                    handlers.prefetch(session, self._fleet, [each.topic for each in messages])
                for message in _take_for_a_turn(messages):
                    self._receive(message)
                self._forget_acknowledged()
        except Exception:  # noqa: BLE001
            return False
        for rows in self._awaited.values():
            rows.difference_update(self._acknowledged)
        self._acknowledged.clear()
        return True

    def _receive(self, message: Received) -> None:
        handle = partial(handlers.on_message, retained=True) if message.retained else handlers.on_message
        handle(self._fleet, message.topic, message.data, message.at_s)

    def _forget_acknowledged(self) -> None:
        """Delete acknowledged rows. If this fails, a restart may resend them, which is harmless."""
        if self._acknowledged:
            with self._store.transaction() as session:
                outbox.done(session, *self._acknowledged)

    def _handle(self, event: Connection | ForeignState) -> None:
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
        self._handle_telemetry()  # telemetry from the previous connection must not count as a sign of life
        self._fleet.presence.on_connected()
        if not self._fleet.presence.own_broker:
            self._fleet.rival.on_connected()
        self._handed, self._behind = 0, True  # resend everything that is unacknowledged
        self._repeat_retained()

    def _repeat_retained(self) -> None:
        for context in self._fleet.jobs.values():
            self._guarded("the state of the round", partial(_repeat_round, context))
        self._guarded("announcements after connecting", self._on_connected)

    def _may_give_way(self) -> bool:
        """Whether this aggregator uses an external broker and has no devices."""
        with self._store.reading() as session:
            return not (self._fleet.presence.own_broker or devices.newest_joined_at(session))

    def _move(self, context: JobContext) -> None:
        """Advance a job's round for up to `STEPS_S`, and flush the outbox. Back off after an error."""
        backoff = self._backoff[context.name]
        until_s = time.thread_time() + STEPS_S
        try:
            while not self._stopping.is_set() and self._step(context):
                if context.job.network.parameters >= LARGE:
                    self._flush()
                if release.of(context.job).is_rare and context.job.network.parameters >= LARGE:
                    context.models.release()
                if time.thread_time() > until_s:
                    self._is_unfinished = True
                    break
            repair.mend(context)  # damage that the last step found would otherwise wait for the next poll
            self._flush()
        except Exception as error:  # noqa: BLE001 (the next try may find more space, or a repaired file)
            backoff.fail()
            self._idle.pop(context.name, None)
            context.failure = _cause(error), context.failure[1] if context.failure else self._fleet.clock()
            self._report(f"job {context.name}: the round is tried again in {backoff.pause_s:.0f} s", error)
        else:
            if context.draft is None:  # the rest of a plan may well fail again
                backoff.pause_s = 0.0
                context.failure = None

    def _flush(self) -> None:
        rows = self._posted
        self._posted = []
        self._has_more = False
        if not self._link.connected:
            self._behind = True
            return
        if self._behind:
            with self._store.reading() as session:
                rows = outbox.pending(session, self._handed, SEND_BATCH)
        has_more = self._behind and len(rows) == SEND_BATCH
        self._behind = True  # until the link has them all
        newest = {row.topic: row for row in rows if row.retain}
        for row in rows:
            self._handed = row.id
            if row.id in self._acknowledged or (row.retain and row is not newest[row.topic]):
                continue  # already delivered, or superseded by a newer retained message
            try:
                self._link.publish(row)
            except PacketTooLarge as error:
                log.error("%s; dropped", error)  # noqa: TRY400 (no traceback needed)
                with self._store.transaction() as session:
                    outbox.done(session, row.id)
            else:
                if row.round is not None:
                    self._awaited[row.job].add(row.id)
        self._behind = self._has_more = has_more

    def _guarded(self, what: str, act: Callable[[], object]) -> None:
        try:
            act()
        except Exception as error:  # noqa: BLE001 (one bad message must not stop the fleet)
            self._report(what, error)

    def _report(self, what: str, error: Exception) -> None:
        if isinstance(error, DatabaseTaken | FleetNameTaken):
            self._taken = error  # this process's cached state may be outdated
            self.stop()
        elif is_disk_full(error):
            where = self._fleet.blobs.folder if isinstance(error, OSError) else self._store.database
            log.error("%s: the disk of %s is full; free up space, accepted updates are safe", what, where)
        else:
            log.error("%s: %s", what, error, exc_info=error)

    def _drain(self) -> None:
        """Fail the commands that are still queued."""
        while self._take() or self._commands:
            while self._commands:
                result = self._commands.popleft().result
                if result.set_running_or_notify_cancel():
                    result.set_exception(Busy(STOPPING))


def _take_for_a_turn(messages: deque[Received]) -> Iterator[Received]:
    """Remove and yield messages until the caller has spent `MESSAGES_S` on them."""
    until_s = time.thread_time() + MESSAGES_S
    while messages:
        yield messages.popleft()
        if time.thread_time() >= until_s:
            return


def _until_next(waits_s: Sequence[float]) -> float:
    """Return the shortest of the waits that are not over, or the time until the next poll."""
    return min([POLL_INTERVAL_S, *(wait_s for wait_s in waits_s if wait_s > 0)])


def _cause(error: Exception) -> str:
    """Describe an error for the status. Texts of libraries stay in the log, because they may quote a URL."""
    if is_disk_full(error):
        return "the disk is full"
    return str(error) if isinstance(error, AggregatorError | ExportError) else f"{type(error).__name__}; see the log"


def _repeat_round(context: JobContext) -> None:
    """Publish the retained state again, which the embedded broker loses when it restarts."""
    with context.store.transaction() as session:
        current = newest_round(session)
        if current is not None:
            announce_state(session, context, current, versions.current(session).version)
