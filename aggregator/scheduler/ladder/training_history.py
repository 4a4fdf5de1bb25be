"""A pretrained fleet's recent trainings: the loss by round, the accuracy before and after, and the cost."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.model_states import (
    TrainingCost,
    TrainingResult,
    TrainingState,
    TrainingStep,
    TrainingView,
    Validation,
)
from bitfleet.aggregator.models import evaluation, versions
from bitfleet.aggregator.planner.accuracy import Basis, ModelAccuracy
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Outcome
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage import history, stored_models, stored_rounds, stored_tasks
from bitfleet.aggregator.storage.history import RoundTotals
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import FINISHED, LeafSum, Model, Pause, Round, RoundCode, RoundState
from bitfleet.protocol.classifier.gain import Change, judge_change

MOST: Final = 10
"""A few trainings of each rung."""
MOST_ROUNDS: Final = 300
"""Enough for that many long trainings, with their pauses."""


@dataclass
class _Rounds:
    """The rounds of one training."""

    tuning: list[Round] = field(default_factory=list)
    validating: list[Round] = field(default_factory=list)

    @property
    def merged(self) -> list[Round]:
        made = {RoundState.COMMITTED, RoundState.ANNOUNCED}
        return [row for row in self.tuning if row.state in made or row.ending == Ending.DIVERGED]

    @property
    def rungs(self) -> list[str]:
        terms = terms_of(self.tuning[0])
        return terms.rungs or [terms.rung or TOP_RUNG]


def recent(session: JobSession, context: JobContext) -> list[TrainingView]:
    """List the newest trainings first. Those that ended before any update was merged are left out."""
    if not context.fleet.peers.evaluates_versions:  # a leaf sees only some rounds, and no comparison
        return []
    rows = stored_rounds.newest_tuning(session, MOST_ROUNDS)
    current = rows[0] if rows and fine_tuning.under_way(session) else None
    found = [each for each in _grouped(rows[::-1]) if each.merged or current in each.tuning][-MOST:]
    if not found:
        return []
    _add_validation(session, found)
    numbers = [row.number for each in found for row in (*each.tuning, *each.validating)]
    log = history.read_totals(session, context.name, numbers)
    of_leaves = stored_tasks.merged_leaf_sums(session, numbers)
    models = [*versions.released(session).values(), *_active_candidates(session, context)]
    views = [
        _view(each, _state(each, current, models), log, of_leaves, partial(_result, session, context))
        for each in reversed(found)
    ]
    for view in views:
        figures = (result.accuracy_after for result in view.results)
        view.is_unproven = any(figure and figure.basis is Basis.SIMILAR for figure in figures)
        view.is_paused = view.state is TrainingState.RUNNING and _is_held(session, context, rows[0])
    return views


def _is_held(session: JobSession, context: JobContext, newest: Round) -> bool:
    """Whether an operator holds fine-tuning back, and devices have finished what they had begun."""
    if newest.state not in FINISHED or not (session.get(Pause, ()) or fine_tuning.held_s(context, newest)):
        return False
    return not fine_tuning.fleet_progress(session, context, newest).working


def _active_candidates(session: JobSession, context: JobContext) -> list[Model]:
    """Leave out those whose rung nobody wants any more. Their work goes on only if that changes."""
    trained = ladder.to_train(session, context)
    validated = ladder.in_demand(session, context)
    rows = versions.candidates(session)
    return [row for row in rows if row.rung in (validated if row.backbone else trained)]


def _step_of(row: Round) -> int:
    """Identify the step that a round works on. It is the same before and after a pause."""
    return terms_of(row).first_round or row.number


def _grouped(rows: Sequence[Round]) -> list[_Rounds]:
    """A round continues a paused one, or the one that made its base. Trainings that lack their start are dropped."""
    found = []
    by_number = dict[int, _Rounds]()
    for row in rows:
        training = by_number.get(_step_of(row)) or by_number.get(row.base_version)
        if training is None:
            training = _Rounds()
            if not terms_of(row).rounds_done:
                found.append(training)
        training.tuning.append(row)
        by_number[row.number] = training
    return found


def _add_validation(session: JobSession, found: Sequence[_Rounds]) -> None:
    """Add the rounds that solved and scored each result, but not those that restored it later."""
    by_last = {each.tuning[-1].number: each for each in found}
    restoring = set[int]()
    for row, rung, trained_in in stored_rounds.on_candidates(session, min(by_last)):
        training = by_last.get(trained_in[-1]) if trained_in else None
        making = session.get(Round, row.base_version) if training else None
        if making and (making.kind == RoundCode.RESTORE or making.number in restoring):
            restoring.add(row.number)
        elif training and rung in training.rungs:
            training.validating.append(row)


def _state(training: _Rounds, current: Round | None, models: Sequence[Model]) -> TrainingState:
    if current in training.tuning:
        return TrainingState.RUNNING
    last = training.merged[-1]
    if last.ending == Ending.DIVERGED:
        return TrainingState.DIVERGED
    for model in models:
        if model.rung in training.rungs and last.number in model.trained_in:
            if model.released:
                return TrainingState.IN_USE
            return TrainingState.VALIDATING if model.backbone else TrainingState.RUNNING
    if terms_of(last).rounds and not terms_of(last).outcome:
        return TrainingState.STOPPED
    is_rejected = terms_of(last).outcome in {Outcome.UNPROVEN, Outcome.WORSE, Outcome.RUINED}
    return TrainingState.REJECTED if is_rejected else TrainingState.NOT_IN_USE


def _view(
    training: _Rounds,
    state: TrainingState,
    log: Mapping[int, RoundTotals],
    of_leaves: Sequence[LeafSum],
    complete: Callable[[Validation], TrainingResult],
) -> TrainingView:
    rows = [*training.tuning, *training.validating]
    numbers = [row.number for row in rows]
    entries = [log[number] for number in numbers if number in log]
    is_complete = len(entries) == len(rows) and not any(each.merged in numbers for each in of_leaves)
    is_over = state not in {TrainingState.RUNNING, TrainingState.VALIDATING}
    return TrainingView(
        rungs=training.rungs,
        state=state,
        rounds=numbers,
        steps=[TrainingStep(round=row.number, loss=_loss(training, row, log, of_leaves)) for row in training.merged],
        steps_planned=terms_of(training.tuning[-1]).rounds,
        began_at=rows[0].opened_at,
        ended_at=max(row.closed_at or row.opened_at for row in rows) if is_over else None,
        results=[complete(result) for entry in entries for result in entry.results.values()],
        cost=_cost(entries) if is_complete else None,
        is_second_run=terms_of(training.tuning[0]).is_second_run,
    )


def _result(session: JobSession, context: JobContext, logged: Validation) -> TrainingResult:
    """Add the figures that both versions have everywhere else. A rejected one was not run on the test pictures."""
    before, after = _accuracies(session, context, logged)
    if after and after.has_small_classes:
        change = Change.TOO_FEW
        before = after = None
    elif before and after and (before.basis, before.pictures) == (after.basis, after.pictures):
        change = judge_change(before.value, after.value, after.claim.worth)
    else:
        worth = after.claim.worth if after and after.basis is not Basis.TEST else logged.pictures
        change = judge_change(logged.before, logged.after, worth)
        before = after = None
    if change is Change.NO_CLEAR_CHANGE and not (after and after.range):
        change = Change.TOO_FEW  # they may all show one day or object
    return TrainingResult(**logged.model_dump(), accuracy_before=before, accuracy_after=after, change=change)


def _accuracies(
    session: JobSession, context: JobContext, logged: Validation
) -> tuple[ModelAccuracy | None, ModelAccuracy | None]:
    baseline = session.get(Model, logged.baseline) if logged.baseline else None
    candidate = session.get(Model, logged.candidate) if logged.candidate else None
    if baseline is None or candidate is None:
        return None, None
    result = stored_models.first_released(session, candidate.backbone) or candidate
    return evaluation.accuracy_of(session, context, baseline), evaluation.accuracy_of(session, context, result)


def _loss(
    training: _Rounds, merging: Round, log: Mapping[int, RoundTotals], of_leaves: Sequence[LeafSum]
) -> float | None:
    step = _step_of(merging)
    parts = [log[row.number] for row in training.tuning if row.number in log and _step_of(row) == step]
    merged = (each for each in of_leaves if each.merged == merging.number and each.loss)  # 0 after a pause
    parts += [RoundTotals(samples=each.samples, loss_sum=each.samples * each.loss) for each in merged]
    samples = sum(each.samples for each in parts)
    return sum(each.loss_sum for each in parts) / samples if samples else None


def _cost(entries: Sequence[RoundTotals]) -> TrainingCost:
    return TrainingCost(
        energy_mj=sum(each.energy_mj for each in entries),
        energy_source="modelled" if any(each.is_modelled for each in entries) else "measured",
        sent_bytes=sum(each.sent_bytes for each in entries),
        received_bytes=sum(each.received_bytes for each in entries),
    )
