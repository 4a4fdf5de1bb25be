"""Accuracies, and whether the difference between two of them is more than chance."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, Self

from bitfleet.protocol.classifier.gain import Difference
from bitfleet.protocol.stored import from_stored

FALL_POINTS: Final = 10.0
"""The smallest drop that is reported. In a healthy fleet, versions differ by a few points."""
_FALL_SIGMAS: Final = 2.5
"""The standard errors that a drop must exceed. It is measured from the best of many, which has had some luck."""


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
        return cls(from_stored(Rating, harm["before"]), from_stored(Rating, harm["after"]), tuple(harm["left_out"]))

    @property
    def points(self) -> float:
        return round(100 * (self.before.accuracy - self.after.accuracy), 6)

    def exceeds(self, points: float) -> bool:
        """Whether the drop exceeds `points`, and is beyond chance. The smaller set of pictures is taken as shared."""
        pictures = min(self.before.pictures, self.after.pictures)
        difference = Difference.of_accuracies(self.before.accuracy, self.after.accuracy, pictures)
        return self.points > points and difference.is_loss(_FALL_SIGMAS)
