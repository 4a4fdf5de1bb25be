"""The difference between two models on the same pictures, and its standard error.

    error = spread / √pictures

The spread is the standard deviation of the change in one picture's result. Devices of every release report totals, and
not which pictures a model gets right, so the spread is assumed. Each caller names how many standard errors it requires.
"""

from dataclasses import dataclass
from math import sqrt
from typing import Final, Self

CORRELATION: Final = 0.5
"""Two models tend to fail on the same pictures. At 70 % accuracy, this means that they disagree on one in five."""
SCORE_SPREAD: Final = 0.55
"""The spread of the validation score, between a rung before and after fine-tuning."""
PRIOR_PICTURES: Final = 2
"""Added to the correct and to the wrong pictures (Agresti and Coull), since a perfect result on a few is uncertain."""


@dataclass(frozen=True, slots=True)
class Difference:
    """How much better a second model is than a first, as a mean over the pictures that both were measured on.

    `pictures` must be positive. For a statement about other days or objects, pass `Claim.worth` as their number.
    """

    gain: float
    spread: float
    pictures: float

    @classmethod
    def of_accuracies(cls, before: float, after: float, pictures: float) -> Self:
        """Compare two accuracies from 0 to 1. The models disagree at least on the pictures that make up the gain."""
        gain = after - before
        one = _deviation(before, pictures)
        other = _deviation(after, pictures)
        variance = one**2 + other**2 - 2 * CORRELATION * one * other
        least_variance = abs(gain) - gain**2
        return cls(gain, sqrt(max(variance, least_variance)), pictures)

    @classmethod
    def of_scores(cls, before: float, after: float, pictures: float) -> Self:
        """Compare two mean validation scores."""
        return cls(after - before, SCORE_SPREAD, pictures)

    @property
    def error(self) -> float:
        return self.spread / sqrt(self.pictures)

    def is_gain(self, sigmas: float) -> bool:
        """Whether the second model leads by more than this many standard errors."""
        return self.gain > sigmas * self.error

    def is_loss(self, sigmas: float) -> bool:
        """Whether the first model leads by more than this many standard errors."""
        return -self.gain > sigmas * self.error


def _deviation(accuracy: float, pictures: float) -> float:
    """Return the standard deviation of one picture's result, which is 1 or 0."""
    smoothed = (accuracy * pictures + PRIOR_PICTURES) / (pictures + 2 * PRIOR_PICTURES)
    return sqrt(smoothed * (1 - smoothed))
