"""Advances the rounds of all jobs, a few steps at a time.

A job that has nothing to do is stepped again when a table that it has read changes, when it is woken, or when its time
comes. A job that fails is tried again after a growing pause.
"""

import time
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from math import inf
from typing import Final

from bitfleet.aggregator import rounds
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health.maintenance import repair, retention
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.server.command_queue import ErrorGuard
from bitfleet.aggregator.server.messaging import Publisher
from bitfleet.aggregator.storage.database import is_disk_full
from bitfleet.aggregator.storage.queries import TableAccess
from bitfleet.export.errors import ExportError

# --- one step, which fleets that run without a broker take too ---


@dataclass(frozen=True, slots=True)
class Step:
    """Whether anything was done, and the processor time that the rounds took, without repairs and clean-up."""

    has_moved: bool
    rounds_s: float


def step(context: JobContext, until_s: float = inf) -> Step:
    """Replace damaged files, remove old ones, and move the round once. Call this on the thread that writes.

    If removing old files has taken the thread's processor time past `until_s`, the round waits for the next step.
    """
    repair.mend(context)
    if not context.fleet.blobs.awaited:  # files that are away would count as erased
        retention.erase_expired(context)
        if retention.tidy(context) and time.thread_time() > until_s:
            return Step(has_moved=True, rounds_s=0.0)
    if context.fleet.blobs.awaited:  # tidying may find that out; rounds would fail, and count against their rungs
        return Step(has_moved=False, rounds_s=0.0)
    began_s = time.thread_time()
    has_moved = rounds.advance(context)
    return Step(has_moved, time.thread_time() - began_s)


# --- the loop ---

POLL_INTERVAL_S: Final = 5.0
"""How often an idle job is stepped anyway: a pause may have ended, or disk space been freed."""
STEPS_S: Final = 0.1
"""After this long, a job's further steps wait for the next turn."""
LARGE: Final = 1_000_000
"""Networks with this many parameters are slow to merge and export.

Each round state is then published before the next step, so that no device starts training for a closed round.
"""
LOOKING_SHARE: Final = 0.1
"""In a large fleet, the share of time spent looking for the next step of a round."""
LOOKING_WINDOW_S: Final = 20.0
"""The time over which that share is averaged. A slow board may then take the few looks of a label without a pause."""
FIRST_PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 60.0


@dataclass(slots=True)
class _Backoff:
    """The retry delay of a failed job. Other jobs keep running."""

    pause_s: float = 0.0
    until: float = 0.0
    looking_paid_s: float = 0.0
    planning_s: float = 0.0
    """What the earlier turns of an unfinished plan have taken. They count if it finds nothing to do."""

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


class JobLoop:
    """Knows which jobs are idle or pausing, and until when."""

    def __init__(self, fleet: FleetContext, publisher: Publisher, guard: ErrorGuard) -> None:
        self._fleet = fleet
        self._publisher = publisher
        self._guard = guard
        self._backoff = defaultdict[str, _Backoff](_Backoff)
        self._idle = dict[str, _Idle]()
        self._tables = TableAccess()
        self._tables.watch(fleet.store.engine)

    def wake(self) -> None:
        self._idle.clear()

    def rest_s(self) -> float:
        """Return the seconds until the next deadline, retry or poll, or 0 if one is due."""
        if any(idle.until_s <= time.monotonic() for idle in self._idle.values()):
            return 0.0
        times_s = [backoff.until for backoff in self._backoff.values()]
        times_s += [idle.until_s for idle in self._idle.values()]
        return _until_next([at_s - time.monotonic() for at_s in times_s])

    def advance_due_jobs(self) -> bool:
        """Return whether a job has steps left for the next turn."""
        has_more = False
        for context in self._fleet.jobs.values():
            if self._is_due(context.name):
                has_more |= self._advance(context)
        return has_more

    def _is_due(self, job: str) -> bool:
        self._end_outdated_idling()
        return job not in self._idle and time.monotonic() >= self._backoff[job].until

    def _end_outdated_idling(self) -> None:
        written = self._tables.take_written()
        for job, idle in list(self._idle.items()):
            if time.monotonic() >= idle.until_s or not written.isdisjoint(idle.tables):
                del self._idle[job]

    def _advance(self, context: JobContext) -> bool:
        """Step a job, and flush the outbox. Return whether it has steps left. Back off after an error."""
        backoff = self._backoff[context.name]
        try:
            has_more = self._step_for_a_turn(context)
            repair.mend(context)  # damage that the last step found would otherwise wait for the next poll
            self._publisher.flush()
        except Exception as error:  # noqa: BLE001 (the next try may find more space, or a repaired file)
            backoff.fail()
            self._idle.pop(context.name, None)
            context.failure = _cause(error), context.failure[1] if context.failure else self._fleet.clock()
            self._guard.report(f"job {context.name}: the round is tried again in {backoff.pause_s:.0f} s", error)
            return False
        if context.draft is None:  # the rest of a plan may well fail again
            backoff.pause_s = 0.0
            context.failure = None
        return has_more

    def _step_for_a_turn(self, context: JobContext) -> bool:
        """Return whether the turn has ended before the job's steps."""
        until_s = time.thread_time() + STEPS_S
        is_large = context.job.network.parameters >= LARGE
        while not self._guard.stopping.is_set() and self._step(context, until_s):
            if is_large and versions.release_rule(context.job).is_rare:
                context.models.release()
            if time.thread_time() > until_s:
                return True
            if is_large:
                self._publisher.flush()
        return False

    def _step(self, context: JobContext, until_s: float = inf) -> bool:
        """Take one step, and return whether it did anything. If not, note what it has depended on."""
        self._end_outdated_idling()
        self._tables.take_read()
        taken = step(context, until_s)
        backoff = self._backoff[context.name]
        took_s = backoff.planning_s + taken.rounds_s
        backoff.planning_s = took_s if taken.has_moved and context.draft else 0.0
        if not taken.has_moved:
            backoff.rest(took_s)
            rest_s = _until_next([context.deadlines.left_s, context.paced_until - self._fleet.clock()])
            self._idle[context.name] = _Idle(self._tables.take_read(), time.monotonic() + rest_s)
        return taken.has_moved


def _until_next(waits_s: Sequence[float]) -> float:
    """Return the shortest of the waits that are not over, or the time until the next poll."""
    return min([POLL_INTERVAL_S, *(wait_s for wait_s in waits_s if wait_s > 0)])


def _cause(error: Exception) -> str:
    """Describe an error for the status. Texts of libraries stay in the log, because they may quote a URL."""
    if is_disk_full(error):
        return "the disk is full"
    return str(error) if isinstance(error, AggregatorError | ExportError) else f"{type(error).__name__}; see the log"
