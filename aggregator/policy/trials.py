"""Judge a version on trial."""

from enum import Enum, auto
from typing import Final

from aggregator.policy.coverage import TOLERANCE
from aggregator.policy.snapshot import Comparison

ENOUGH_DEVICES: Final = 50
"""A comparison on this many devices does not wait for others."""
PATIENCE_S: Final = 7 * 86_400.0
"""How long a comparison waits for devices that connect only now and then."""


class Judgement(Enum):
    """What becomes of a version on trial."""

    UNDECIDED = auto()
    APPROVED = auto()
    NO_BETTER = auto()
    NOT_COMPARED = auto()


def judge(comparison: Comparison, *, is_measured: bool, has_rival: bool) -> Judgement:
    """A version must beat its rival, the rung's released version. One that no device may run is no rival."""
    if not is_measured:
        return Judgement.UNDECIDED
    if not has_rival:
        return Judgement.APPROVED
    if not _is_complete(comparison):
        return Judgement.UNDECIDED
    before = comparison.before
    after = comparison.after
    if not (before.held_back and after.held_back):
        return Judgement.NOT_COMPARED
    if after.merit / after.held_back > before.merit / before.held_back:
        return Judgement.APPROVED
    return Judgement.NO_BETTER


def _is_complete(comparison: Comparison) -> bool:
    if comparison.devices >= ENOUGH_DEVICES or comparison.waited_s >= PATIENCE_S:
        return True
    return comparison.outstanding <= TOLERANCE * (comparison.devices + comparison.outstanding)
