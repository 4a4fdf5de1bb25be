"""Rank a device's options: by measured accuracy, and by how close they come if none fits."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from math import inf
from operator import le
from typing import Final

from bitfleet.aggregator.planner.accuracy import Drop, Rating
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Pictures, covers
from bitfleet.aggregator.planner.rungs.options import EQUAL, RETURN_ROOM, Member, Option, cautious_needs, same
from bitfleet.aggregator.planner.rungs.reasons import BEHIND, UNMEASURED, WITHDRAWN, Objection
from bitfleet.protocol.costs.limits import ENERGY, Limits
from bitfleet.protocol.model.rungs import Resized, parse_rung

# --- how the rungs of a ladder rank, and which of them a device may not move to ---

LEAD_POINTS: Final = 2.0
"""A smaller lead of one rung over another comes and goes with a few labels, and every move costs a download."""


@dataclass(frozen=True, slots=True)
class RungStatus:
    """A rung's accuracy if it is measured, why no device may run it if none may, and the pictures behind it.

    Rungs may be measured by different devices. `ranked` is the top rung's accuracy, plus the difference between the two
    on the devices that have measured both.
    With `has_weak_evidence`, that difference is on similar pictures, or is one site's alone.
    A rung that `leads` ranks above the top rung, which was only derived from it.
    `lost_points` is its distance from the best rung if that is large and beyond chance, and otherwise 0.
    """

    rating: Rating | None
    blocked_reason: Objection | None = None
    is_trained: bool = False
    coverage: Pictures = field(default_factory=dict)
    is_withdrawn: bool = False
    ranked: Rating | None = None
    has_weak_evidence: bool = False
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
    """Return the accuracy by which measured rungs are ranked. Fewer bits or pixels win only by a proven lead."""
    higher = dict[str, Rating]()
    accuracies = dict[str, float]()
    for name, each in sorted(found.items(), key=lambda item: not item[1].leads):
        if (own := each.ranked or each.rating) is None:
            continue
        accuracies[name] = own.accuracy
        for other, rating in higher.items():
            lead = Drop(own, rating)
            is_proven = lead.exceeds(0) and not each.has_weak_evidence
            if not (is_proven if is_reduced(name, other) else lead.points >= LEAD_POINTS):
                accuracies[name] = min(accuracies[name], accuracies[other])
        if not each.blocked_reason:
            higher[name] = own
    return accuracies


def is_reduced(name: str, other: str) -> bool:
    """Whether a rung has fewer bits or pixels than another, and more of neither."""
    return name != other and all(map(le, _bits_and_pixels(name), _bits_and_pixels(other)))


def _bits_and_pixels(name: str) -> tuple[float, float]:
    rung = parse_rung(name)
    return rung.weight_bits, rung.pixels if isinstance(rung, Resized) else inf


# --- a device that nothing fits: which limits conflict, and which option comes closest ---
# A device that exceeds its budget moves only down, and stays only for accuracy that it has measured.


def contradiction(limits: Limits, needs: Sequence[Mapping[str, float | None]]) -> tuple[str, ...]:
    """Return the smallest set of limits that no option satisfies together; empty if some option satisfies all."""
    broken = [frozenset(limits.broken(each)) for each in needs]
    names = list(limits.by_name)
    for count in range(1, len(names) + 1):
        for together in combinations(names, count):
            if all(each & set(together) for each in broken):
                return together
    return ()


def nearest(limits: Limits, needs: Sequence[Mapping[str, float | None]], tie: float = EQUAL) -> int:
    """Return the index of the option that exceeds the fewest limits by the smallest factor.

    Of those whose factor is within the fraction `tie` of that, the first wins.
    """
    excess = [_excess(limits, each) for each in needs]
    least = min(excess)
    return next(
        index
        for index, (count, factor, broken) in enumerate(excess)
        if (count, broken) == (least[0], least[2]) and factor <= least[1] * (1 + tie)
    )


def _excess(limits: Limits, needs: Mapping[str, float | None]) -> tuple[int, float, tuple[str, ...]]:
    """Number of exceeded limits, the largest factor and their names. A budget of 0 compares options by energy."""
    broken = limits.broken(needs)
    named = limits.by_name
    factor = max(((needs[name] or 0.0) / (named[name] or 1e-9) for name in broken), default=1.0)
    return len(broken), factor, broken


REAL_PART: Final = 0.1
"""A device gives up an option that has measured better only to save this share of its day."""


def cheapest_sensible(member: Member, options: Sequence[Option], closest: Option) -> Option:
    """If only energy is short, go down from the device's own option for as long as that is worth it.

    Otherwise return the `closest`. The options begin with the most accurate, which a new device starts from.
    """
    short = [each for each in options if member.limits.broken(cautious_needs(member, each)) == (ENERGY,)]
    if closest not in short:
        return closest
    chosen = _own_option(member, short) or short[0]
    while short := [each for each in short if _is_worth_a_move(member, chosen, each)]:
        chosen = short[0]
    return chosen


def passed_over(member: Member, options: Sequence[Option], chosen: Option) -> Option | None:
    """Return the cheapest option that only its measured accuracy keeps a device from taking instead of `chosen`."""
    short = (each for each in options if member.limits.broken(each.needs) == (ENERGY,))
    cheaper = (each for each in short if _is_cheaper(member, chosen, each) and _is_poor_trade(member, chosen, each))
    return min(cheaper, key=lambda each: each.day.work_j, default=None)


def nearly_fitting(member: Member, options: Sequence[Option]) -> Option | None:
    """Return the option of a device that nothing fitted, if all that fits now has measured worse and saves little.

    Otherwise, a slightly larger budget would cost it accuracy.
    """
    own = _own_option(member, options) if member.has_settled else None
    fitting = [each for each in options if not member.limits.broken(each.needs)]
    if own is None or not fitting or member.limits.broken(own.needs) != (ENERGY,):
        return None
    return own if all(_is_poor_trade(member, own, each) for each in fitting) else None


def saves_little(member: Member, own: Option, other: Option) -> bool:
    """Whether the `other` option saves less than `REAL_PART` of the day. A camera spends its savings on more looks."""
    day_j = own.day.work_j if member.paces_itself else own.day.total_j
    return own.day.work_j - other.day.work_j < REAL_PART * day_j


def _own_option(member: Member, options: Sequence[Option]) -> Option | None:
    last = member.previous
    if last is None:
        return None
    at_precision = [each for each in options if str(each.precision) == last.precision]
    return min(at_precision, key=lambda each: not same(each, last), default=None)


def _is_worth_a_move(member: Member, own: Option, other: Option) -> bool:
    return _is_cheaper(member, own, other) and not _is_poor_trade(member, own, other)


def _is_cheaper(member: Member, own: Option, other: Option) -> bool:
    """Whether the `other` option saves more than timings vary, so that noise moves no device back and forth."""
    noise = RETURN_ROOM if str(other.precision) in member.outgrown else EQUAL
    return own.day.work_j - other.day.work_j > noise * own.j_per_day


def _is_poor_trade(member: Member, own: Option, other: Option) -> bool:
    return str(other.precision) in own.beats and saves_little(member, own, other)
