"""How the rungs of a ladder rank, and which of them a device may not move to."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Final

from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.rungs.reasons import BEHIND, UNMEASURED, WITHDRAWN, Objection
from bitfleet.aggregator.planner.versions.coverage import Pictures, covers
from bitfleet.aggregator.planner.versions.regressions import Drop, Rating

LEAD_POINTS: Final = 2.0
"""A smaller lead of one rung over another comes and goes with a few labels, and every move costs a download."""


@dataclass(frozen=True, slots=True)
class RungStatus:
    """A rung's accuracy if it is measured, why no device may run it if none may, and the pictures behind it.

    Rungs may be measured by different devices. `ranked` is the top rung's accuracy, plus the difference between the two
    on the devices that have measured both. `validation_lead` is the same difference in the mean validation score.
    A rung that `leads` ranks above the top rung, which was only derived from it.
    `lost_points` is its distance from the best rung if that is large and beyond chance, and otherwise 0.
    """

    rating: Rating | None
    blocked_reason: Objection | None = None
    is_trained: bool = False
    coverage: Pictures = field(default_factory=dict)
    is_withdrawn: bool = False
    ranked: Rating | None = None
    validation_lead: float = 0.0
    leads: bool = False
    lost_points: int = 0


def objections_for(found: Mapping[str, RungStatus], runs: str) -> dict[str, Objection]:
    """Return the rungs that a device may not move to from the one that it `runs`, each with the reason.

    Rungs learn a label one after another, and a move in between must not undo it. The same goes for a reset.
    """
    top = found[TOP_RUNG]
    own = found.get(runs)
    objections = {name: each.blocked_reason for name, each in found.items() if each.blocked_reason}
    if own is not None and own.blocked_reason and _may_stay(own, top):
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


def _may_stay(own: RungStatus, top: RungStatus) -> bool:
    """Whether a device keeps a rung that nobody may move to: it only awaits new scores, or the top rung lags."""
    if not own.coverage:
        return False
    is_top_behind = not covers(top.coverage, own.coverage) or (top.is_withdrawn and not own.is_withdrawn)
    return own.blocked_reason == UNMEASURED or is_top_behind


def credited_accuracies(found: Mapping[str, RungStatus]) -> dict[str, float]:
    """Return the accuracy by which measured rungs are ranked. A lower one counts as better only if its lead is real."""
    higher = dict[str, Rating]()
    accuracies = dict[str, float]()
    for name, each in sorted(found.items(), key=lambda item: not item[1].leads):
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
