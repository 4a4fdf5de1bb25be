"""Whether a rung is trained now. `next_round` answers the question "why does this fleet not train?"."""

from dataclasses import replace
from typing import Final

from aggregator.policy.actions import Merge, Train
from aggregator.policy.reasons import Wait, Why
from aggregator.policy.snapshot import PausedRound, RungState, Snapshot, Version

LEAST_HELD_BACK: Final = 8
"""With fewer held-back pictures, nobody could tell whether training has helped."""
GROWTH: Final = 0.25
"""A rung is trained again when the number of pictures has changed by this fraction, or there is a new class."""
MOST_FAILURES: Final = 3
"""Training rounds that may fail in a day. Each one costs the devices energy."""
RETRY_S: Final = 86_400.0
"""A rung that is useless untrained is trained again this long after a training that was not released."""


def next_round(fleet: Snapshot, rung: RungState) -> Train | Merge | Wait:  # noqa: C901, PLR0911, PLR0912 (one reason after another)
    """Return a rung's next round of training, or the reason why there is none."""
    if not fleet.training_share:
        return Wait(Why.TRAINING_OFF)
    if fleet.old_leaves:
        return Wait(Why.OLD_LEAF, names=fleet.old_leaves)
    if fleet.held_s:
        return Wait(Why.ABORTED, seconds=fleet.held_s)
    if fleet.paused is not None and (found := _after_pause(fleet.paused, rung)) is not None:
        return found
    if not rung.is_wanted:
        return Wait(Why.NOT_NEEDED, rung.name)
    if rung.has_start:  # its classifier would not fit other layers
        return Wait(Why.START_KNOWS_MORE, rung.name)
    if rung.released is None or not rung.released.score.pictures:
        return Wait(Why.NOT_MEASURED, rung.name)
    if rung.released.is_withdrawn or (rung.candidate is not None and not rung.candidate.is_in_training):
        return Wait(Why.BEING_TRIED, rung.name)
    if not rung.may_train:
        return Wait(Why.TRAINING_NOT_REQUESTED, rung.name)
    is_under_way = rung.candidate is not None or fleet.paused is not None
    if not is_under_way and (wait := _why_not_begin(fleet, rung, rung.released)) is not None:
        return wait
    if fleet.is_quantizing:  # a device is waiting for the new rung, and training would slow that down
        return Wait(Why.BEING_TRIED, rung.name)
    if fleet.gone.exceeds_tolerance:
        why = Why.HELD_BACK_LABELS if fleet.gone.is_held_back else Why.GONE_DEVICES
        return Wait(why, rung.name, fleet.gone.holders, fleet.gone.classes)
    if len(fleet.failures) >= MOST_FAILURES:
        return Wait(Why.TOO_MANY_FAILURES, count=len(fleet.failures), detail=fleet.failures[-1])
    base = rung.candidate or rung.released
    if base.just_failed or not base.has_files:
        return Wait(Why.JUST_FAILED)
    trainers = fleet.find_trainers(rung.name)
    if trainers.count < fleet.least_trainers:
        return Wait(Why.NO_TRAINER, rung.name, count=fleet.least_trainers, detail=trainers.obstacle)
    if trainers.round_j >= trainers.fleet_left_j:
        return Wait(Why.FLEET_LIMIT, rung.name, needed_j=trainers.round_j, left_j=trainers.fleet_left_j)
    return Train(rung.name, fleet.paused.version if fleet.paused else base.number)


def next_round_alone(fleet: Snapshot, rung: RungState) -> Train | Merge | Wait:
    """Like `next_round`, but disregard the work on other rungs, which only delays it."""
    paused = fleet.paused if fleet.paused and fleet.paused.rung == rung.name else None
    return next_round(replace(fleet, paused=paused, is_quantizing=False), rung)


def awaits_teacher(fleet: Snapshot, rung: RungState) -> bool:
    """Whether a rung's refit or second run is put off, because its teacher's next result would replace it.

    A rung without a trained version never waits, since devices may be unable to run it.
    """
    teacher = next((each for each in fleet.rungs if each.name == rung.teacher), None)
    if teacher is None or rung.released is None or not rung.released.is_trained:
        return False
    if not (teacher.may_train and (rung.has_teacher or rung.goes_on)):
        return False
    found = next_round_alone(fleet, teacher)
    if not isinstance(found, Wait):
        return True
    return found.why in {Why.DEVICES_TRAIN, Why.BEING_TRIED} or (found.why is Why.RESTING and teacher.goes_on)


def _after_pause(paused: PausedRound, rung: RungState) -> Merge | Wait | None:
    """Devices train for one round at a time. None if the paused round's devices are all away, so that others may."""
    if paused.working:
        return Wait(Why.DEVICES_TRAIN, paused.rung, count=paused.working)
    if paused.updates:
        return Merge(paused.rung, paused.version)
    return None if paused.rung == rung.name else Wait(Why.BEING_TRIED, paused.rung)


def _why_not_begin(fleet: Snapshot, rung: RungState, released: Version) -> Wait | None:
    if awaits_teacher(fleet, rung):
        return Wait(Why.AWAITS_TEACHER, rung.name)
    if rung.is_superseded or (rung.has_teacher and not rung.failure):
        return Wait(Why.BEING_TRIED, rung.name)
    if rung.shares_training and fleet.find_trainers(fleet.top.name).count >= fleet.least_trainers:
        return Wait(Why.SHARES_TRAINING, rung.name)
    is_useless = rung.needs_training and not released.is_trained
    trained_together = [rung, *(each for each in fleet.rungs if rung.is_top and each.shares_training)]
    scores = [each.released.score for each in trained_together if each.released]
    is_requested = any(each.is_training_requested for each in trained_together)
    is_perfect = all(score.right == score.pictures for score in scores)
    if is_perfect and not (is_useless or is_requested or rung.goes_on):  # a few perfect answers prove little
        return Wait(Why.NO_ERRORS, rung.name)
    if released.score.held_back < LEAST_HELD_BACK:
        return Wait(Why.TOO_FEW_PICTURES, rung.name, count=4 * LEAST_HELD_BACK)
    return _why_not_again(fleet, rung, is_useless=is_useless)


def _why_not_again(fleet: Snapshot, rung: RungState, *, is_useless: bool) -> Wait | None:
    last = rung.last_training
    if last is None:
        return None
    has_grown = abs(fleet.pictures - last.pictures) >= GROWTH * last.pictures or fleet.classes > last.classes
    is_retried = is_useless and last.age_s >= RETRY_S
    if not (has_grown or is_retried or last.is_unfinished):
        return Wait(Why.UP_TO_DATE, rung.name)
    rest_s = last.took_s * (1 / fleet.training_share - 1) - last.age_s
    return Wait(Why.RESTING, rung.name, seconds=rest_s) if rest_s > 0 else None
