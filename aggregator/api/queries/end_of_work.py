"""Estimates when all of a pretrained fleet's work will end, from the planner's backlog and the pace of its rounds."""

from collections import defaultdict
from collections.abc import Collection, Sequence
from math import prod
from statistics import median
from typing import Final

from sqlalchemy import select

from bitfleet.aggregator.api.views.fleet import WorkLeft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models import versions
from bitfleet.aggregator.planner.backlog import DueRun, TimedRun, time_left
from bitfleet.aggregator.planner.runs import rest_after_s
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Round, RoundCode, RoundState
from bitfleet.protocol.model.rungs import network_of, parse_rung

_RECENT_ROUNDS: Final = 40
"""Enough for a run of each rung in use."""
_WILL_GO_ON: Final = frozenset({Why.RESTING, Why.AWAITS_TEACHER})
"""Other waits end when a device or an operator does something, which nobody can time."""


class _Pace:
    """How long recent rounds took. A rung without any is assumed to be as fast as the others, pixel for pixel."""

    def __init__(self, session: JobSession, context: JobContext) -> None:
        self._network = context.job.network
        self._seconds = defaultdict[str, dict[str, list[float]]](dict)
        self._rounds_of_run = dict[str, int]()
        recent = select(Round).where(Round.state == RoundState.ANNOUNCED).order_by(Round.number.desc())
        for row in session.scalars(recent.limit(_RECENT_ROUNDS)).all():
            if row.closed_at and terms_of(row).rung:
                began_at = fine_tuning.began_at(session, row) if row.kind == RoundCode.TUNE else row.opened_at
                self.add(row, row.closed_at - began_at)

    def add(self, row: Round, took_s: float) -> None:
        terms = terms_of(row)
        self._seconds[row.kind].setdefault(terms.rung, []).append(took_s / terms.length)
        if row.kind == RoundCode.TUNE:
            self._rounds_of_run.setdefault(terms.rung, terms.rounds)

    @property
    def knows_training(self) -> bool:
        return bool(self._rounds_of_run)

    def run_s(self, due: DueRun) -> float:
        rounds = self._rounds_of_run.get(due.rung) or min(self._rounds_of_run.values())
        return rounds * due.run.length * median(self._of(RoundCode.TUNE, due.rung))

    def validating_s(self, rung: str) -> float:
        """New layers need the features of all pictures, as the slowest round of sums did."""
        return sum(max(self._of(kind, rung), default=0.0) for kind in (RoundCode.SOLVE, RoundCode.SCORE))

    def _of(self, kind: str, rung: str) -> list[float]:
        by_rung = self._seconds[kind]
        if rung in by_rung:
            return by_rung[rung]
        return [each * self._pixels(rung) / self._pixels(other) for other, took in by_rung.items() for each in took]

    def _pixels(self, rung: str) -> int:
        return prod(network_of(parse_rung(rung), self._network).input_shape[1:])


def work_left(
    session: JobSession, context: JobContext, rungs: Sequence[RungActivity], step_s: float | None
) -> WorkLeft | None:
    """None if no run of fine-tuning remains that will go on by itself.

    `step_s` is the expected duration of the round of fine-tuning that is under way, if any.
    """
    going_on = {each.rung for each in rungs if each.is_busy or each.code in _WILL_GO_ON}
    if not (going_on and context.job.training_share):
        return None
    begun = [row for row in _begun_runs(session) if terms_of(row).rung in going_on]
    due = _due_runs(context, going_on, begun)
    if not due:
        return None
    pace = _Pace(session, context)
    if step_s is not None and (tuning := fine_tuning.under_way(session)):
        pace.add(tuning, step_s)
    if not pace.knows_training:
        return WorkLeft(len(due))
    runs = [TimedRun(pace.run_s(each), pace.validating_s(each.rung), each.waits_for_rest) for each in due]
    share = context.job.training_share
    trained_s = 0.0
    owed_s = context.backlog.rested_at - context.fleet.clock()
    for row, run in zip(begun, runs, strict=False):
        done_s = _trained_s(session, context, row, run.training_s)
        trained_s += done_s
        if row.state is RoundState.ANNOUNCED and fine_tuning.schedule_of(row).is_last:
            owed_s -= rest_after_s(done_s, share)  # the backlog has this rest, and `time_left` adds it again
        else:
            owed_s += done_s  # the fleet has not rested meanwhile
    work_s, rest_s = time_left(runs, max(0.0, owed_s), share)
    return WorkLeft(len(due), work_s - trained_s + rest_s, rest_s)


def _begun_runs(session: JobSession) -> list[Round]:
    """List the newest round of each run that is under way, interrupted by another, or being validated."""
    rounds = [fine_tuning.own_last_round(session, row) for row in versions.candidates(session)]
    by_rung = {terms_of(row).rung: row for row in (*rounds, fine_tuning.under_way(session)) if row is not None}
    return list(by_rung.values())


def _due_runs(context: JobContext, rungs: Collection[str], begun: Sequence[Round]) -> list[DueRun]:
    """List the runs of some rungs in their order, after those that have `begun`."""
    current = {terms_of(row).rung: fine_tuning.schedule_of(row).run for row in begun}
    later = [each for each in context.backlog.runs if each.rung in rungs and each.rung not in current]
    later += [DueRun(rung, run.second) for rung, run in current.items() if run.second]
    later.sort(key=lambda each: each.waits_for_rest)
    return [*(DueRun(rung, run, waits_for_rest=False) for rung, run in current.items()), *later]


def _trained_s(session: JobSession, context: JobContext, row: Round, run_s: float) -> float:
    """Return how much of a run's time is done, given its newest round."""
    place = fine_tuning.schedule_of(row)
    step_s = run_s / place.rounds
    elapsed_s = context.fleet.clock() - fine_tuning.began_at(session, row)
    return place.done * step_s + (step_s if row.state is RoundState.ANNOUNCED else min(step_s, elapsed_s))
