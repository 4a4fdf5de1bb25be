"""Whether a rung is trained now. `next_round` answers the question "why does this fleet not train?"."""

from math import inf
from typing import Final

from bitfleet.aggregator.policy.actions import Merge, Train
from bitfleet.aggregator.policy.reasons import Wait, Why
from bitfleet.aggregator.policy.runs import Kind, Result, Run, next_run
from bitfleet.aggregator.policy.snapshot import PausedRound, RungState, Snapshot, Version

LEAST_HELD_BACK: Final = 8
"""With fewer held-back pictures, nobody could tell whether training has helped."""
GROWTH: Final = 0.25
"""A rung is trained again when the number of pictures has changed by this fraction, or there is a new class."""
MOST_FAILURES: Final = 3
"""Training rounds that may fail in a day. Each one costs the devices energy."""
RETRY_S: Final = 86_400.0
"""A rung that is useless untrained is trained again this long after a training that was not released."""


def next_round(fleet: Snapshot, rung: RungState) -> Train | Merge | Wait:  # noqa: PLR0911 (one reason after another)
    """Return a rung's next round of training, or the reason why there is none."""
    if not fleet.training_share:
        return Wait(Why.TRAINING_OFF)
    if fleet.held_s:
        return Wait(Why.ABORTED, seconds=fleet.held_s)
    if fleet.paused is not None and (found := _after_pause(fleet.paused, rung)) is not None:
        return found
    if rung.may_train and rung.candidate is None and fleet.paused is None and awaits_teacher(fleet, rung):
        return Wait(Why.AWAITS_TEACHER, rung.name)
    run = _due_run(fleet, rung)
    if isinstance(run, Wait):
        return run
    base = rung.candidate or rung.released
    assert base is not None, "no run is due without one"
    if base is rung.candidate and not base.is_in_training:
        return Wait(Why.BEING_TRIED, rung.name)
    if base is rung.released and fleet.paused is None and (wait := _why_not_yet(fleet, rung, run)):
        return wait
    if fleet.is_quantizing:  # a device is waiting for the new rung, and training would slow that down
        return Wait(Why.QUEUED, rung.name)
    if fleet.gone.exceeds_tolerance:
        why = Why.HELD_BACK_LABELS if fleet.gone.is_held_back else Why.GONE_DEVICES
        return Wait(why, rung.name, fleet.gone.holders, fleet.gone.classes)
    if len(fleet.failures) >= MOST_FAILURES:
        return Wait(Why.TOO_MANY_FAILURES, count=len(fleet.failures), detail=fleet.failures[-1])
    if base.just_failed or not base.has_files:
        return Wait(Why.JUST_FAILED)
    return _why_no_trainers(fleet, rung) or Train(rung.name, fleet.paused.version if fleet.paused else base.number, run)


def awaits_teacher(fleet: Snapshot, rung: RungState) -> bool:
    """Whether a rung's teacher has a next run and a trainer. Its result would replace the rung's own work.

    A rung without a trained version never waits, since devices may be unable to run it.
    """
    teacher = next((each for each in fleet.rungs if each.name == rung.teacher), None)
    if teacher is None or not (fleet.training_share and rung.released and rung.released.is_trained):
        return False
    for each in (teacher, fleet.top) if teacher.shares_training else (teacher,):
        is_validated = each.candidate is not None and not each.candidate.is_in_training
        if isinstance(_due_run(fleet, each), Run) and (is_validated or not _why_no_trainers(fleet, each)):
            return True
    return teacher.lacks_shared_layers


def _after_pause(paused: PausedRound, rung: RungState) -> Merge | Wait | None:
    """Devices train for one round at a time. None if the paused round's devices are all away, so that others may."""
    if paused.working:
        return Wait(Why.DEVICES_TRAIN, paused.rung, count=paused.working)
    if paused.updates:
        return Merge(paused.rung, paused.version)
    return None if paused.rung == rung.name else Wait(Why.QUEUED, rung.name)


def _due_run(fleet: Snapshot, rung: RungState) -> Run | Wait:  # noqa: PLR0911 (one reason after another)
    """Return the run that a rung needs, however long that has to wait, or say why it needs none."""
    if not rung.is_wanted:
        return Wait(Why.NOT_NEEDED, rung.name)
    if rung.has_start:  # its classifier would not fit other layers
        return Wait(Why.START_KNOWS_MORE, rung.name)
    if rung.released is None or not rung.released.score.pictures:
        return Wait(Why.NOT_MEASURED, rung.name)
    if rung.released.is_withdrawn:
        return Wait(Why.QUEUED, rung.name)
    if not rung.may_train:
        return Wait(Why.TRAINING_NOT_REQUESTED, rung.name)
    if rung.candidate is not None or (fleet.paused is not None and fleet.paused.rung == rung.name):
        return Run()  # one is under way, and its rounds have the details
    if rung.shares_training and fleet.find_trainers(fleet.top.name).count >= fleet.least_trainers:
        return Wait(Why.SHARES_TRAINING, rung.name)
    return _new_run(fleet, rung, rung.released)


def _new_run(fleet: Snapshot, rung: RungState, released: Version) -> Run | Wait:
    is_useless = rung.needs_training and not released.is_trained
    together = [rung, *(each for each in fleet.rungs if rung.is_top and each.shares_training)]
    run: Run | None = Run()
    if last := rung.last_training:
        has_grown = abs(fleet.pictures - last.pictures) >= GROWTH * last.pictures or fleet.classes > last.classes
        is_retried = is_useless and last.age_s >= RETRY_S
        run = next_run(last.run, Result.OUTDATED if has_grown or is_retried else last.result)
    is_second = run is not None and run.kind is Kind.SECOND
    is_requested = any(each.is_training_requested for each in together)
    is_perfect = all(each.released.score.right == each.released.score.pictures for each in together if each.released)
    if is_perfect and not (is_useless or is_requested or is_second):  # a few perfect answers prove little
        return Wait(Why.NO_ERRORS, rung.name)
    if released.score.held_back < LEAST_HELD_BACK:
        return Wait(Why.TOO_FEW_PICTURES, rung.name, count=4 * LEAST_HELD_BACK)
    return run or Wait(Why.UP_TO_DATE, rung.name)


def _why_not_yet(fleet: Snapshot, rung: RungState, run: Run) -> Wait | None:
    if rung.is_superseded or (rung.is_refit_due and not rung.failure):
        return Wait(Why.QUEUED, rung.name)
    if rung.last_training is not None and (rest_s := _rest_s(fleet)) > 0:
        return Wait(Why.RESTING, rung.name, seconds=rest_s, detail=run.kind.value)
    return None


def _rest_s(fleet: Snapshot) -> float:
    """Return how much longer the fleet rests. The rests of all rungs add up, and pass only while none is trained."""
    runs = [rung.last_training for rung in fleet.rungs if rung.last_training]
    owed_s = 0.0
    age_s = inf
    for run in sorted(runs, key=lambda run: -run.age_s):
        rested_s = max(0.0, age_s - run.age_s - run.took_s)
        owed_s = max(0.0, owed_s - rested_s) + run.took_s * (1 / fleet.training_share - 1)
        age_s = run.age_s
    return owed_s - age_s


def _why_no_trainers(fleet: Snapshot, rung: RungState) -> Wait | None:
    trainers = fleet.find_trainers(rung.name)
    if trainers.count < fleet.least_trainers:
        return Wait(Why.NO_TRAINER, rung.name, count=fleet.least_trainers, detail=trainers.obstacle)
    if trainers.round_j >= trainers.fleet_left_j:
        return Wait(Why.FLEET_LIMIT, rung.name, needed_j=trainers.round_j, left_j=trainers.fleet_left_j)
    return None
