"""Whether two accuracies on the same pictures differ by more than chance."""

from enum import StrEnum
from typing import Final

from bitfleet.protocol.classifier.accuracy import _Z
from bitfleet.protocol.classifier.difference import Difference

LARGE_GAIN: Final = 0.1
"""Pictures that cannot rule out this gain are too few to report none."""
REPORTED_SIGMAS: Final = _Z
"""Screens report a change if its 90 % interval excludes zero."""
_LEAST_WORTH: Final = 10
"""Below this, the normal approximation does not hold."""


class Change(StrEnum):
    """The API has the values: only add."""

    GAIN = "gain"
    LOSS = "loss"
    NO_CLEAR_CHANGE = "no-clear-change"
    TOO_FEW = "too-few-to-tell"


def judge_change(before: float, after: float, worth: float) -> Change:
    """`worth` is the effective number of pictures, as in `Claim`, since screens speak of other days or objects."""
    if worth < _LEAST_WORTH:
        return Change.TOO_FEW
    difference = Difference.of_accuracies(before, after, worth)
    if difference.is_gain(REPORTED_SIGMAS):
        return Change.GAIN
    if difference.is_loss(REPORTED_SIGMAS):
        return Change.LOSS
    possible_gain = difference.gain + REPORTED_SIGMAS * difference.error
    return Change.TOO_FEW if possible_gain >= LARGE_GAIN else Change.NO_CLEAR_CHANGE
