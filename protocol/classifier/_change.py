"""Whether two accuracies on the same pictures differ by more than chance."""

from enum import StrEnum
from math import sqrt
from typing import Final

from protocol.classifier.accuracy import _Z

LARGE_GAIN: Final = 0.1
"""Pictures that cannot rule out this gain are too few to report none."""
_MARGIN: Final = _Z * sqrt(0.25)
"""Half of the 90 % interval for one picture, if two models disagree on a quarter of the pictures."""
_LEAST_WORTH: Final = 10
"""Below this, the normal approximation does not hold."""


class Change(StrEnum):
    """The API has the values: only add."""

    GAIN = "gain"
    LOSS = "loss"
    NO_CLEAR_CHANGE = "no-clear-change"
    TOO_FEW = "too-few-to-tell"


def judge_change(difference: float, worth: float) -> Change:
    """`worth` is the effective number of pictures, as in `Claim`."""
    if worth < _LEAST_WORTH:
        return Change.TOO_FEW
    margin = _MARGIN / sqrt(worth)
    if abs(difference) > margin:
        return Change.GAIN if difference > 0 else Change.LOSS
    return Change.TOO_FEW if difference + margin >= LARGE_GAIN else Change.NO_CLEAR_CHANGE
