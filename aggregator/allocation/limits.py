"""If no option fits a device's limits: which limits conflict, and which option comes closest."""

from collections.abc import Mapping, Sequence
from itertools import combinations
from typing import Final

from bitfleet.protocol.costs.limits import Limits

EQUAL: Final = 0.05
"""Values within this fraction count as equal, because repeated measurements differ by that much."""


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
