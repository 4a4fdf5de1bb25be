"""Each rung's accuracy, and whether devices may run it."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

from aggregator.allocation.objections import BEHIND, UNMEASURED, UNTRAINED, WITHDRAWN, Blocked, Objection
from aggregator.ladder import few_bits, is_withdrawn
from aggregator.models import scores, stored_accuracy
from aggregator.models.falls import FALL_POINTS, Drop, Rating
from aggregator.models.scores import Scores
from aggregator.models.versions import released
from aggregator.policy.coverage import Pictures, covers
from aggregator.settings.job import Job
from aggregator.storage.store import JobSession
from aggregator.storage.tables import TOP_RUNG, Model
from protocol.model.rungs import needs_training, parse_rung

LEAD_POINTS: Final = 2.0
"""A smaller lead of one rung over another comes and goes with a few labels, and every move costs a download."""


@dataclass(frozen=True, slots=True)
class RungStatus:
    """A rung's accuracy if it is measured, why no device may run it if none may, and the pictures behind it.

    Rungs may be measured by different devices. `ranked` is the top rung's accuracy, plus the difference between the two
    on the devices that have measured both. `validation_lead` is the same difference in the mean validation score.
    """

    rating: Rating | None
    blocked_reason: Objection | None = None
    is_trained: bool = False
    coverage: Pictures = field(default_factory=dict)
    is_withdrawn: bool = False
    ranked: Rating | None = None
    validation_lead: float = 0.0


class _Measured(NamedTuple):
    """A rung's released version, and each device's last score on its backbone."""

    row: Model
    scores: Scores


def of_rungs(session: JobSession, job: Job) -> dict[str, RungStatus]:
    """Return the status of the top rung and of each lower one, by name."""
    rungs = {name: _Measured(row, scores.comparable(session, row.backbone)) for name, row in released(session).items()}
    listed = rungs.keys() & map(str, job.rungs)
    ranked = {name: rating for name in listed if (rating := _ranked(rungs[name], rungs[TOP_RUNG]))}
    best = max(ranked.values(), key=lambda rating: (rating.accuracy, rating.version), default=None)
    statuses = {}
    for name in map(str, job.rungs):
        rung = rungs.get(name)
        is_trained = rung is not None and bool(rung.row.trained)
        drop = _paired(rungs[best.precision], rung) if best and rung else None
        objection = None if name == TOP_RUNG else _objection(session, name, drop, is_trained=is_trained)
        if rung is None:
            statuses[name] = RungStatus(None, objection)
        else:
            statuses[name] = RungStatus(
                _shown(session, rung),
                objection,
                is_trained,
                rung.row.coverage,
                is_withdrawn(session, rung.row),
                ranked.get(name),
                _validation_lead(rung, rungs[TOP_RUNG]),
            )
    return statuses


def _rating(rung: _Measured) -> Rating | None:
    score = scores.total(rung.scores)
    if not score.pictures:
        return None
    return Rating(rung.row.version, rung.row.rung, score.right / score.pictures, score.pictures)


def _shown(session: JobSession, rung: _Measured) -> Rating | None:
    """Return the figure that screens show, if devices have measured the rung."""
    rating = _rating(rung)
    if rating is None:
        return None
    row = stored_accuracy.last_measured(session, rung.row)
    record = stored_accuracy.tested(row) or stored_accuracy.validated(row)
    return replace(rating, accuracy=record.value, pictures=record.pictures) if record else rating


def _tested(rung: _Measured) -> Rating | None:
    """A rung without scores is not in use, whatever it got on the test pictures."""
    record = stored_accuracy.tested(rung.row)
    return Rating(record.version, rung.row.rung, record.value, record.pictures) if record and _rating(rung) else None


def _paired(one: _Measured, other: _Measured) -> Drop | None:
    """Rate two rungs on the best pictures that they have in common."""
    before = _tested(one)
    after = _tested(other)
    if before and after and before.pictures == after.pictures:
        return Drop(before, after)
    return _on_validation(one, other) or _compared(one, other)


def _on_same_devices(one: _Measured, other: _Measured) -> list[_Measured]:
    both = one.scores.keys() & other.scores.keys()
    return [_Measured(rung.row, scores.only(rung.scores, both)) for rung in (one, other)]


def _compared(one: _Measured, other: _Measured) -> Drop | None:
    """Rate two rungs on the devices that have measured both, or else on all. None unless both are measured."""
    for pair in (_on_same_devices(one, other), (one, other)):
        before, after = map(_rating, pair)
        if before and after:
            return Drop(before, after)
    return None


def _on_validation(one: _Measured, other: _Measured) -> Drop | None:
    """Rate a fine-tuned and a pretrained version on the same pictures. None for other pairs, or if that is unknown."""
    pair = _on_same_devices(one, other)
    if bool(one.row.trained) == bool(other.row.trained) or not all(scores.has_validation(rung.scores) for rung in pair):
        return None
    before, after = (Rating(row.version, row.rung, *scores.on_validation(measured)) for row, measured in pair)
    return Drop(before, after)


def _ranked(rung: _Measured, top: _Measured) -> Rating | None:
    drop = _paired(top, rung)
    overall = _tested(top) or _rating(top)
    if drop is None or overall is None:
        return _rating(rung)
    accuracy = drop.after.accuracy + (overall.accuracy - drop.before.accuracy)
    return replace(drop.after, accuracy=min(1.0, max(0.0, accuracy)))


def _validation_lead(rung: _Measured, top: _Measured) -> float:
    own, other = (scores.total(measured) for _, measured in _on_same_devices(rung, top))
    if not (own.held_back and other.held_back):
        return 0.0
    return own.validation_score - other.validation_score


def objections_for(found: Mapping[str, RungStatus], runs: str) -> dict[str, Objection]:
    """Return the rungs that a device may not move to from the one that it `runs`, each with the reason.

    Rungs learn a label one after another, and a move in between must not undo it. The same goes for a reset.
    """
    top = found[TOP_RUNG]
    own = found.get(runs)
    objections = {name: each.blocked_reason for name, each in found.items() if each.blocked_reason}
    if own is not None and own.blocked_reason and _may_stay(runs, own, top):
        del objections[runs]
    elif own is None or own.blocked_reason:
        own = top
    for name, each in found.items():
        is_level = covers(each.coverage, own.coverage) and covers(top.coverage, each.coverage)
        if each.blocked_reason or each is own:
            continue
        if each.is_withdrawn and not own.is_withdrawn:
            objections[name] = WITHDRAWN
        elif not is_level:
            objections[name] = BEHIND
    return objections


def _may_stay(name: str, own: RungStatus, top: RungStatus) -> bool:
    """Whether a device keeps a rung that nobody may move to: it only awaits new scores, or the top rung lags."""
    if not own.coverage:
        return False
    is_usable = own.is_trained or not needs_training(parse_rung(name))
    is_top_behind = not covers(top.coverage, own.coverage) or (top.is_withdrawn and not own.is_withdrawn)
    return (own.blocked_reason == UNMEASURED and is_usable) or is_top_behind


def credited(found: Mapping[str, RungStatus]) -> dict[str, float]:
    """Return the accuracy by which measured rungs are ranked. A lower one counts as better only if its lead is real."""
    higher = dict[str, Rating]()
    accuracies = dict[str, float]()
    for name, each in found.items():
        if (own := each.ranked or each.rating) is None:
            continue
        accuracies[name] = own.accuracy
        for other, rating in higher.items():
            if not _is_real(Drop(own, rating), each.validation_lead - found[other].validation_lead):
                accuracies[name] = min(accuracies[name], accuracies[other])
        if not each.blocked_reason:
            higher[name] = own
    return accuracies


def _is_real(lead: Drop, validation_lead: float) -> bool:
    """Whether a lead in accuracy is beyond chance, or the validation score confirms it."""
    return lead.exceeds(0) or (lead.points >= LEAD_POINTS and validation_lead > 0)


def _objection(session: JobSession, rung: str, drop: Drop | None, *, is_trained: bool) -> Objection | None:
    if drop is None:
        return UNMEASURED
    if drop.exceeds(FALL_POINTS):
        when = "after" if is_trained else "before"
        return Objection(
            Blocked.INACCURATE, f"{drop.points:.0f} points below {drop.before.precision} {when} fine-tuning"
        )
    return UNTRAINED if not is_trained and few_bits.awaits_training(session, rung) else None
