"""One step of a job. The coordinator advances its jobs with it, and so do fleets that run without a broker."""

import time
from dataclasses import dataclass
from math import inf

from bitfleet.aggregator import rounds
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.health.maintenance import erasing, repair, retention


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
        erasing.erase_expired(context)
        if retention.tidy(context) and time.thread_time() > until_s:
            return Step(has_moved=True, rounds_s=0.0)
    if context.fleet.blobs.awaited:  # tidying may find that out; rounds would fail, and count against their rungs
        return Step(has_moved=False, rounds_s=0.0)
    began_s = time.thread_time()
    has_moved = rounds.advance(context)
    return Step(has_moved, time.thread_time() - began_s)
