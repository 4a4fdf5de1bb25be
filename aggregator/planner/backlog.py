"""The runs of fine-tuning that are still due, and how long they take with the rests between them.

This is a forecast for people, and decides nothing. It assumes that each run is released, so that its second run
follows. Repeats, and the refits of rungs below four bits, depend on results that are not known yet.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from bitfleet.aggregator.planner.next_work import due_run, owed_rest_s
from bitfleet.aggregator.planner.runs import Run, rest_after_s
from bitfleet.aggregator.planner.snapshot import RungState, Snapshot
from bitfleet.aggregator.planner.waits import Wait, Why


@dataclass(frozen=True, slots=True)
class DueRun:
    """Only a rung's very first run begins without waiting for the fleet's rest."""

    rung: str
    run: Run
    waits_for_rest: bool = True


@dataclass(frozen=True, slots=True)
class Backlog:
    """The runs that have not begun, in their order, and the time at which the rest for earlier ones is over."""

    runs: Sequence[DueRun] = ()
    rested_at: float = 0.0


def backlog(fleet: Snapshot, now: float, *, has_second_runs: bool) -> Backlog:
    if not fleet.training_share or fleet.is_inherited or fleet.lacking_classes:
        return Backlog()
    runs = [each for rung in fleet.rungs for each in _runs_of(fleet, rung, has_second_runs=has_second_runs)]
    runs.sort(key=lambda each: each.waits_for_rest)
    return Backlog(runs, now + owed_rest_s(fleet))


def _runs_of(fleet: Snapshot, rung: RungState, *, has_second_runs: bool) -> Iterator[DueRun]:
    run = due_run(fleet, rung)
    if isinstance(run, Wait):
        is_new = run.why is Why.NOT_MEASURED and rung.last_training is None
        if not (is_new and rung.may_train) or rung.shares_training:
            return
        run = Run()
    elif rung.candidate is not None:  # its rounds know more
        return
    yield DueRun(rung.name, run, waits_for_rest=rung.last_training is not None)
    if has_second_runs and not rung.teacher and run.second:
        yield DueRun(rung.name, run.second)


class TimedRun(NamedTuple):
    """A run's seconds of training, and those of the sums and scores for its result."""

    training_s: float
    validating_s: float
    waits_for_rest: bool


class TimeLeft(NamedTuple):
    """Seconds of work, and of rest between it."""

    work_s: float
    rest_s: float


def time_left(runs: Sequence[TimedRun], owed_s: float, training_share: float) -> TimeLeft:
    """Add up the runs. Each adds to the rest that is `owed_s`, and validating counts as resting."""
    work_s = 0.0
    rest_s = 0.0
    for run in runs:
        if run.waits_for_rest:
            rest_s += owed_s
            owed_s = 0.0
        work_s += run.training_s + run.validating_s
        owed_s = max(0.0, owed_s + rest_after_s(run.training_s, training_share) - run.validating_s)
    return TimeLeft(work_s, rest_s)
