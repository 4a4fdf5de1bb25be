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
    begun = _begun_run(session)
    due = _due_runs(context, going_on, begun)
    if not due:
        return None
    pace = _Pace(session, context)
    if begun is not None and step_s is not None:
        pace.add(begun, step_s)
    if not pace.knows_training:
        return WorkLeft(len(due))
    runs = [TimedRun(pace.run_s(each), pace.validating_s(each.rung), each.waits_for_rest) for each in due]
    trained_s = _trained_s(session, context, begun, runs[0].training_s) if begun else 0.0
    began_at = context.fleet.clock() - trained_s
    owed_s = max(0.0, context.backlog.rested_at - began_at)
    if begun is not None and begun.state is RoundState.ANNOUNCED and fine_tuning.schedule_of(begun).is_last:
        own_s = trained_s + rest_after_s(trained_s, context.job.training_share)
        owed_s = max(0.0, owed_s - own_s)  # the backlog has a finished run's rest, which `time_left` adds again
    work_s, rest_s = time_left(runs, owed_s, context.job.training_share)
    return WorkLeft(len(due), work_s - trained_s + rest_s, rest_s)


def _begun_run(session: JobSession) -> Round | None:
    """Return the newest round of a run that is under way, or whose result is being validated."""
    last = fine_tuning.newest_tuning(session)
    is_candidate = last is not None and any(last.number in row.trained_in for row in versions.candidates(session))
    return last if is_candidate else fine_tuning.under_way(session)


def _due_runs(context: JobContext, rungs: Collection[str], begun: Round | None) -> list[DueRun]:
    """List the runs of some rungs in their order, after the one that has `begun`."""
    due = [each for each in context.backlog.runs if each.rung in rungs]
    if begun is None:
        return due
    rung = terms_of(begun).rung
    run = fine_tuning.schedule_of(begun).run
    later = [each for each in due if each.rung != rung] + ([DueRun(rung, run.second)] if run.second else [])
    return [DueRun(rung, run, waits_for_rest=False), *sorted(later, key=lambda each: each.waits_for_rest)]


def _trained_s(session: JobSession, context: JobContext, row: Round, run_s: float) -> float:
    """Return how much of a run's time is done, given its newest round."""
    place = fine_tuning.schedule_of(row)
    step_s = run_s / place.rounds
    elapsed_s = context.fleet.clock() - fine_tuning.began_at(session, row)
    return place.done * step_s + (step_s if row.state is RoundState.ANNOUNCED else min(step_s, elapsed_s))
