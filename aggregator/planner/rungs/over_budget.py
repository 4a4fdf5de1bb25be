"""The choice for a device that nothing fits: which limits conflict, and which option comes closest.

A device that exceeds its budget moves only down, and stays only for accuracy that it has measured.
"""

from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Final

from bitfleet.aggregator.planner.rungs.options import EQUAL, RETURN_ROOM, Member, Option, cautious_needs, same
from bitfleet.protocol.costs.limits import ENERGY, Limits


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
