"""Each rung's accuracy, and whether devices may run it."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Final

from aggregator.allocation.objections import BEHIND, UNMEASURED, UNTRAINED, WITHDRAWN, Blocked, Objection
from aggregator.ladder import few_bits, is_withdrawn
from aggregator.models import scores
from aggregator.models.falls import FALL_POINTS, Drop, Rating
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


def of_rungs(session: JobSession, job: Job) -> dict[str, RungStatus]:
    """Return the status of the top rung and of each lower one, by name."""
    rows = released(session)
    listed = rows.keys() & map(str, job.rungs)
    ranked = {name: each for name in listed if (each := _ranked(rows[name], rows[TOP_RUNG]))}
    best = max(ranked.values(), key=lambda each: (each.accuracy, each.version), default=None)
    found = {}
    for name in map(str, job.rungs):
        row = rows.get(name)
        is_trained = row is not None and bool(row.trained)
        drop = _compared(rows[best.precision], row) if best and row else None
        objection = None if name == TOP_RUNG else _objection(session, name, drop, is_trained=is_trained)
        if row is None:
            found[name] = RungStatus(None, objection)
        else:
            found[name] = RungStatus(
                _rating(row),
                objection,
                is_trained,
                row.coverage,
                is_withdrawn(session, row),
                ranked.get(name),
                _validation_lead(row, rows[TOP_RUNG]),
            )
    return found


def _rating(row: Model, names: Iterable[str] | None = None) -> Rating | None:
    score = scores.total(row, names)
    if not score.pictures:
        return None
    return Rating(row.version, row.rung, score.right / score.pictures, score.pictures)


def _compared(one: Model, other: Model) -> Drop | None:
    """Rate two versions on the devices that have measured both, or else on all. None unless both are measured."""
    for names in (one.scores.keys() & other.scores.keys(), None):
        before = _rating(one, names)
        after = _rating(other, names)
        if before and after:
            return Drop(before, after)
    return None


def _on_validation(one: Model, other: Model) -> Drop | None:
    """Rate a fine-tuned and a pretrained version on the same pictures. None for other pairs, or if that is unknown."""
    both = one.scores.keys() & other.scores.keys()
    if bool(one.trained) == bool(other.trained) or not all(scores.has_validation(row, both) for row in (one, other)):
        return None
    before = Rating(one.version, one.rung, *scores.on_validation(one, both))
    return Drop(before, Rating(other.version, other.rung, *scores.on_validation(other, both)))


def _ranked(row: Model, top: Model) -> Rating | None:
    drop = _on_validation(top, row) or _compared(top, row)
    overall = _rating(top)
    if drop is None or overall is None:
        return _rating(row)
    accuracy = drop.after.accuracy + (overall.accuracy - drop.before.accuracy)
    return replace(drop.after, accuracy=min(1.0, max(0.0, accuracy)))


def _validation_lead(row: Model, top: Model) -> float:
    both = row.scores.keys() & top.scores.keys()
    own = scores.total(row, both)
    other = scores.total(top, both)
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
        best = drop.before
        own = f"{drop.after.accuracy:.0%} accuracy {'after' if is_trained else 'before'} fine-tuning"
        return Objection(Blocked.INACCURATE, f"{own}, against {best.accuracy:.0%} at {best.precision}")
    return UNTRAINED if not is_trained and few_bits.awaits_training(session, rung) else None
