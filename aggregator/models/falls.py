"""Accuracies, and whether the difference between two of them is more than chance."""

from collections.abc import Mapping
from dataclasses import dataclass
from math import sqrt
from typing import Any, Final, Self

FALL_POINTS: Final = 10.0
"""The smallest drop that is reported. In a healthy fleet, versions differ by a few points."""


@dataclass(frozen=True, slots=True)
class Rating:
    """A version's accuracy, from 0 to 1, and the number of pictures it was measured on."""

    version: int
    precision: str
    accuracy: float
    pictures: int


@dataclass(frozen=True, slots=True)
class Drop:
    """A drop in accuracy. `left_out` lists the devices whose updates were discarded to prevent it."""

    before: Rating
    after: Rating
    left_out: tuple[str, ...] = ()

    @classmethod
    def stored(cls, harm: Mapping[str, Any]) -> Self:
        return cls(Rating(**harm["before"]), Rating(**harm["after"]), tuple(harm["left_out"]))

    @property
    def points(self) -> float:
        return round(100 * (self.before.accuracy - self.after.accuracy), 6)

    def exceeds(self, points: float) -> bool:
        """Whether the drop exceeds both `points` and two standard errors, which are large with few pictures."""
        variance = sum(each.accuracy * (1 - each.accuracy) / each.pictures for each in (self.before, self.after))
        return self.points > max(points, 200 * sqrt(variance))
