"""What a pretrained fleet does next: `next_action`, and `next_round` for the question "why does it not train?".

Only rungs that are needed or requested are worked on. A job has one round at a time, so labels and other work take
turns: each model in use gets the new labels, then one round does something else. Neither can starve the other.

`aggregator.scheduler.decisions` carries the actions out. `aggregator.scheduler.ladder.stages` has the stages that they
lead versions through.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field, replace
from math import inf
from typing import Final

from bitfleet.aggregator.planner.judging import Judgement, judge
from bitfleet.aggregator.planner.runs import Run, RunKind, next_run
from bitfleet.aggregator.planner.snapshot import PausedRound, RungState, Snapshot, Version
from bitfleet.aggregator.planner.waits import Wait, Why

LEAST_HELD_BACK: Final = 8
"""With fewer held-back pictures, nobody could tell whether training has helped."""
MOST_FAILURES: Final = 3
"""Training rounds that may fail in a day. Each one costs the devices energy."""


@dataclass(frozen=True, slots=True)
class MakeRung:
    """Make the pretrained network the candidate of a rung."""

    rung: str


@dataclass(frozen=True, slots=True)
class JudgeAgain:
    """Make the pretrained network the candidate of a fine-tuned rung, which it replaces only if it is better."""

    rung: str


@dataclass(frozen=True, slots=True)
class ShareLayers:
    """Make the top rung's trained layers the candidate of a lower rung."""

    rung: str


@dataclass(frozen=True, slots=True)
class Derive:
    """Make a candidate for a rung below four bits from the trained four-bit rung."""

    rung: str


@dataclass(frozen=True, slots=True)
class Solve:
    """Ask devices for the sums that a version lacks, and solve its classifier."""

    rung: str
    version: int


@dataclass(frozen=True, slots=True)
class FlipPictures:
    """Ask devices to add a probe or turned copies to a released version's sums, and solve its classifier."""

    rung: str
    version: int


@dataclass(frozen=True, slots=True)
class Measure:
    """Ask devices for a version's accuracy and, if it is a candidate, judge it."""

    rung: str
    version: int


@dataclass(frozen=True, slots=True)
class Train:
    """Ask devices for one round of training. If a round is paused, they join that one. Only a new `run` is stated."""

    rung: str
    version: int
    run: Run = field(default_factory=Run)


@dataclass(frozen=True, slots=True)
class Merge:
    """Merge the updates of the paused training round."""

    rung: str
    version: int


Action = MakeRung | JudgeAgain | ShareLayers | Derive | Solve | FlipPictures | Measure | Train | Merge


@dataclass(frozen=True, slots=True)
class WorkPlan:
    """The next action if there is one, everything that waits, and the rungs to quantize in the background."""

    action: Action | None
    waits: tuple[Wait, ...] = ()
    to_quantize: tuple[str, ...] = ()
    awaited: tuple[str, ...] = ()
    """The lower rungs that devices cannot move to yet."""


def next_action(fleet: Snapshot, *, trains: bool = True) -> WorkPlan:
    """Decide what to do next. `trains` is false while a round is open, to learn whether other work waits for it."""
    labels = list(_new_labels(fleet))
    in_turn = [Solve(rung.name, each.number) for rung, each in labels if each.solved_in <= fleet.other_work_in]
    labels.sort(key=lambda found: found[1].solved_in)
    out_of_turn = [Solve(rung.name, each.number) for rung, each in labels]
    other = list(_other_work(fleet, is_idle=not labels, trains=trains and not in_turn))
    actions = [*in_turn, *(each for each in other if not isinstance(each, Wait)), *out_of_turn]
    waits = tuple(each for at, each in enumerate(other) if isinstance(each, Wait) and each not in other[:at])
    to_quantize = tuple(each.rung for each in waits if each.why in {Why.QUANTIZING, Why.NOT_QUANTIZED})
    awaited = tuple(rung.name for rung in fleet.rungs if rung.is_awaited)
    return WorkPlan(actions[0] if actions else None, waits, to_quantize, awaited)


def reasons(fleet: Snapshot) -> dict[str, Wait]:
    """Say for each rung why it waits. One that has work to do waits for its turn."""
    top = fleet.top.released
    if top is None or not top.has_classifier:
        return {}
    due = {rung.name for rung, _ in _new_labels(fleet)}
    return {
        rung.name: Wait(Why.QUEUED, rung.name) if rung.name in due else _reason(fleet, rung) for rung in fleet.rungs
    }


def _reason(fleet: Snapshot, rung: RungState) -> Wait:
    queued = Wait(Why.QUEUED, rung.name)
    for each in _other_work(fleet, is_idle=False, trains=False):
        if each.rung in {rung.name, ""}:
            return each if isinstance(each, Wait) else queued
    if fleet.paused is None and any(each.rung in {rung.name, fleet.top.name} for each in _turns(fleet)):
        return queued
    if rung.candidate is not None and not rung.candidate.is_in_training and rung.is_wanted:
        return Wait(Why.BEING_TRIED, rung.name)
    paused = fleet.paused if fleet.paused and fleet.paused.rung == rung.name else None
    found = next_round(replace(fleet, paused=paused, is_quantizing=False), rung)  # other rungs only delay it
    return found if isinstance(found, Wait) else queued


def _new_labels(fleet: Snapshot) -> Iterator[tuple[RungState, Version]]:
    """Yield the versions that devices run, or are about to, and that can be brought up to date now."""
    for rung in reversed(fleet.rungs):
        if rung.candidate is not None and carries_labels(rung.candidate) and _needs_solving(rung, rung.candidate):
            yield rung, rung.candidate
        if rung.released is not None and _needs_solving(rung, rung.released):
            yield rung, rung.released


def carries_labels(candidate: Version) -> bool:
    """Whether a candidate only lacks the newest labels. Its first sums may take long, and are other work."""
    return candidate.is_approved and candidate.has_classifier


def _needs_solving(rung: RungState, version: Version) -> bool:
    if version.is_paced or not version.has_files:
        return False
    if version is rung.released:
        return version.can_ask or version.has_changed
    if version.gap.exceeds_tolerance:
        return version.can_ask
    if version.is_approved:
        return version.can_ask or version.has_changed or can_release(rung, version)
    return version.has_changed or (version.can_ask and not version.has_classifier)


def can_release(rung: RungState, candidate: Version) -> bool:
    """Whether a candidate goes to devices once it is solved. They run a lower rung only if it is measured."""
    return candidate.is_approved and candidate.gap.allows_release and (rung.is_top or bool(candidate.score.pictures))


def judgement(rung: RungState, candidate: Version) -> Judgement:
    if candidate.is_approved:
        return Judgement.APPROVED
    has_baseline = rung.released is not None
    return judge(candidate.comparison, is_measured=bool(candidate.score.pictures), has_baseline=has_baseline)


def _other_work(fleet: Snapshot, *, is_idle: bool, trains: bool) -> Iterator[Action | Wait]:
    """Yield the other work, the most urgent first. Scores are renewed only when no label is waiting."""
    top = fleet.top.released
    if top is None or not top.has_classifier:
        return
    if fleet.is_inherited or fleet.lacking_classes:  # any other backbone would lack some of its classes
        why = Why.START_UNCHANGED if fleet.is_inherited else Why.START_LACKS_PICTURES
        yield Wait(why, classes=fleet.lacking_classes)
        return
    for rung in (fleet.top, *fleet.rungs[:-1]):
        yield from _first_scores(fleet, rung)
    for rung in sorted(fleet.rungs, key=_urgency):
        yield from _next_backbone(fleet, rung)
        yield from _late_sums(rung)
    if trains:  # no round makes way for optional work
        yield from _optional_work(fleet, is_idle=is_idle)


def _urgency(rung: RungState) -> int:
    """Sort awaited rungs first, and finish one that is begun before making another."""
    if not rung.is_awaited:
        return 2
    return 1 if rung.candidate is None else 0


def _optional_work(fleet: Snapshot, *, is_idle: bool) -> Iterator[Action | Wait]:
    """Flips, old scores and training. A device may exceed its budget until it has its rung, so that comes first."""
    if fleet.paused is None:
        if fleet.is_installing or any(map(_is_on_its_way, fleet.rungs)):
            return
        if not fleet.is_quantizing:
            yield from _turns(fleet)
    is_training = fleet.paused is not None and bool(fleet.paused.working or fleet.paused.updates)
    for rung in fleet.rungs if is_idle and not is_training else ():  # measuring would hold it up after every label
        if rung.released is not None and rung.released.score.pictures:
            yield from _measure(rung, rung.released)
        if rung.has_new_evidence and _is_settled(rung) and fleet.paused is None:
            yield JudgeAgain(rung.name)
    yield from _training(fleet)


def _is_settled(rung: RungState) -> bool:
    """Whether nothing else is about to replace a rung's backbone."""
    is_replaced = rung.candidate is not None or rung.is_superseded or rung.is_refit_due
    return rung.is_wanted and rung.is_quantized and not is_replaced


def _is_on_its_way(rung: RungState) -> bool:
    """Whether devices are about to get a rung. One that has failed, or waits for absent devices, holds nothing up."""
    if not rung.is_awaited:
        return False
    version = rung.candidate or rung.released
    if version is None:
        return not rung.failure
    return version.gap.is_arriving or version.is_paced


def _turns(fleet: Snapshot) -> Iterator[Action]:
    """Turns come before training, which starts from their classifier and has to beat its scores."""
    for rung in fleet.rungs:
        version = rung.released
        if version is not None and version.lacks_flips and version.has_files and not version.just_failed:
            yield FlipPictures(rung.name, version.number)


def _training(fleet: Snapshot) -> Iterator[Action | Wait]:
    for rung in fleet.rungs:
        found = next_round(fleet, rung)
        yield found
        if not isinstance(found, Wait):
            return


def _first_scores(fleet: Snapshot, rung: RungState) -> Iterator[Action | Wait]:
    """A rung that has rested has no scores, and gets them only when it has caught up with the fleet's pictures."""
    version = rung.released
    if version is None or version.score.pictures or version.is_withdrawn:
        return
    if rung.is_top and len(fleet.rungs) == 1 and not fleet.training_share:
        return  # nothing is compared with it
    if version.gap.exceeds_tolerance:
        yield from _absent(rung, version)
    elif rung.is_top or not (version.has_changed or version.gap.is_arriving):
        yield from _measure(rung, version)
        if not version.can_measure:
            yield _for_scores(version, Wait(Why.NO_SCORER, rung.name))


def _next_backbone(fleet: Snapshot, rung: RungState) -> Iterator[Action | Wait]:
    candidate = rung.candidate
    if candidate is None:
        if rung.released is None or rung.released.is_withdrawn or rung.is_superseded:
            yield from _once_quantized(rung, MakeRung(rung.name))
        elif rung.is_refit_due and rung.released.score.pictures and not awaits_teacher(fleet, rung):
            yield from _once_quantized(rung, Derive(rung.name))
        elif rung.lacks_shared_layers and rung.is_wanted and rung.released.score.pictures:
            yield ShareLayers(rung.name)
    elif not candidate.is_in_training and (rung.is_wanted or candidate.is_approved):
        yield from _try(rung, candidate)


def _once_quantized(rung: RungState, action: Action) -> Iterator[Action | Wait]:
    if rung.is_quantized:
        yield action
    elif rung.failure:
        yield Wait(Why.NOT_QUANTIZED, rung.name, detail=rung.failure)
    else:
        yield Wait(Why.QUANTIZING, rung.name)


def _try(rung: RungState, candidate: Version) -> Iterator[Action | Wait]:
    """Sums and scores are collected whenever devices are online, in as many rounds as that takes."""
    if not carries_labels(candidate) and _needs_solving(rung, candidate):
        yield Solve(rung.name, candidate.number)
    if candidate.gap.exceeds_tolerance:
        yield from _absent(rung, candidate)
    elif not candidate.has_classifier or (candidate.is_approved and (rung.is_top or candidate.score.pictures)):
        return
    elif candidate.can_measure:
        yield from _measure(rung, candidate)
    elif not candidate.score.pictures:
        yield _for_scores(candidate, Wait(Why.NO_SCORER, rung.name))
    elif judgement(rung, candidate) is Judgement.UNDECIDED:
        wait = Wait(Why.ABSENT_SCORES, rung.name, count=candidate.comparison.outstanding)
        if rung.released is not None:
            yield from _measure(rung, rung.released)
            wait = _for_scores(rung.released, wait)
        yield _for_scores(candidate, wait)
    elif not candidate.just_failed:
        yield Measure(rung.name, candidate.number)


def _absent(rung: RungState, version: Version) -> Iterator[Wait]:
    gap = version.gap
    if gap.is_arriving:
        return
    if away := tuple(name for name in gap.holders if name not in version.energy.sums):
        yield Wait(Why.HELD_BACK_LABELS if gap.is_held_back else Why.ABSENT_SUMS, rung.name, away, gap.classes)
    yield from _for_sums(rung, version, gap.holders)


def _late_sums(rung: RungState) -> Iterator[Wait]:
    """A model in use does not stop for a device without energy, but lacks its pictures meanwhile."""
    if rung.released is not None and not rung.released.gap.exceeds_tolerance:
        yield from _for_sums(rung, rung.released, rung.released.energy.sums)


def _for_sums(rung: RungState, version: Version, senders: Iterable[str]) -> Iterator[Wait]:
    if names := tuple(name for sender in senders for name in version.energy.sums.get(sender, ())):
        yield Wait(Why.LACKS_ENERGY, rung.name, names)


def _for_scores(version: Version, otherwise: Wait) -> Wait:
    names = tuple(version.energy.scores)
    return Wait(Why.LACKS_ENERGY, otherwise.rung, names) if names else otherwise


def _measure(rung: RungState, version: Version) -> Iterator[Measure]:
    if version.can_measure and version.has_files and not version.just_failed:
        yield Measure(rung.name, version.number)


# --- fine-tuning ---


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
    run = due_run(fleet, rung)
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
        if isinstance(due_run(fleet, each), Run) and (is_validated or not _why_no_trainers(fleet, each)):
            return True
    return teacher.lacks_shared_layers


def _after_pause(paused: PausedRound, rung: RungState) -> Merge | Wait | None:
    """Devices train for one round at a time. None if the paused round's devices are all away, so that others may."""
    if paused.working:
        return Wait(Why.DEVICES_TRAIN, paused.rung, count=paused.working)
    if paused.updates:
        return Merge(paused.rung, paused.version)
    return None if paused.rung == rung.name else Wait(Why.QUEUED, rung.name)


def due_run(fleet: Snapshot, rung: RungState) -> Run | Wait:  # noqa: PLR0911 (one reason after another)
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
    run = next_run(rung.last_training, fleet.pictures, fleet.classes, is_useless=is_useless)
    is_second = run is not None and run.kind is RunKind.SECOND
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
    if rung.last_training is not None and (rest_s := owed_rest_s(fleet)) > 0:
        return Wait(Why.RESTING, rung.name, seconds=rest_s, detail=run.kind.value)
    return None


def owed_rest_s(fleet: Snapshot) -> float:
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
