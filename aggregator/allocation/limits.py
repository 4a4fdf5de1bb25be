"""A device's limits: which ones an option exceeds, and which ones conflict."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import Final, Self

ENERGY: Final = "budget"
LATENCY: Final = "latency"
MEMORY: Final = "memory"
DOWNLOADS: Final = "downloads"
EQUAL: Final = 0.05
"""Values within this fraction count as equal, because repeated measurements differ by that much."""


@dataclass(frozen=True, slots=True)
class Limits:
    """The limits of one device. None means no limit; a budget of 0 allows no energy use."""

    j_per_day: float | None = None
    latency_ms: float | None = None
    memory_bytes: float | None = None
    download_bytes: float | None = None
    """What a metered link leaves for models in a month."""

    @property
    def by_name(self) -> dict[str, float]:
        """The limits that are set."""
        return {name: limit for name, limit in self._every if limit is not None}

    @property
    def _every(self) -> tuple[tuple[str, float | None], ...]:
        return (
            (ENERGY, self.j_per_day),
            (LATENCY, self.latency_ms),
            (MEMORY, self.memory_bytes),
            (DOWNLOADS, self.download_bytes),
        )

    @classmethod
    def from_names(cls, named: Mapping[str, float]) -> Self:
        """The inverse of `by_name`."""
        return cls(named.get(ENERGY), named.get(LATENCY), named.get(MEMORY), named.get(DOWNLOADS))

    def broken(self, needs: Mapping[str, float | None]) -> tuple[str, ...]:
        """Return the names of the exceeded limits. Unknown needs are ignored."""
        return tuple([name for name, limit in self._every if limit is not None and (needs.get(name) or 0.0) > limit])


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
