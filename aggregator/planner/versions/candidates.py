"""Judge a candidate."""

from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from typing import Final

from bitfleet.aggregator.planner.runs import Run
from bitfleet.aggregator.planner.versions.coverage import TOLERANCE
from bitfleet.protocol.classifier.gain import Difference
from bitfleet.protocol.classifier.held_out import Score

ENOUGH_DEVICES: Final = 50
"""A comparison on this many devices does not wait for others."""
PATIENCE_S: Final = 7 * 86_400.0
"""How long a comparison waits for devices that connect only now and then."""
SIGNIFICANT_SIGMAS: Final = 2.0
"""A gain of this many standard errors is worth another training."""
SMALL_FLEET: Final = 100
"""With fewer validation pictures, a fleet has so few to train on that fine-tuning can overfit."""
DIVERGENCE_LOSS: Final = 0.3
"""A certain loss of this much validation score, about 15 points of accuracy, is put down to the rate."""
_ROUNDING: Final = 1e-5
"""Scores are sums of float32. With two classes, they are often equal but for that."""


@dataclass(frozen=True, slots=True)
class Comparison:
    """A trained version against the one in use, on the devices that have measured both on the same pictures.

    Attributes:
        outstanding: the devices, online or not, that have yet to measure one of them.
        waited_s: the age of the trained version.
        required_sigmas: the gain that a small fleet must exceed, in standard errors, if any.
        tolerated_sigmas: the loss that is put down to chance, likewise.
    """

    before: Score = field(default_factory=Score)
    after: Score = field(default_factory=Score)
    devices: int = 0
    outstanding: int = 0
    waited_s: float = 0.0
    required_sigmas: float | None = None
    tolerated_sigmas: float = Run().tolerated_sigmas


class Outcome(StrEnum):
    """How a trained version compares with the one in use. The values are stored: only add."""

    GAINED = "gained"
    LEVEL = "level"
    UNPROVEN = "unproven"
    WORSE = "worse"
    RUINED = "ruined"


class Judgement(Enum):
    """What becomes of a candidate."""

    UNDECIDED = auto()
    APPROVED = auto()
    NO_BETTER = auto()
    NOT_COMPARED = auto()


def judge(comparison: Comparison, *, is_measured: bool, has_baseline: bool) -> Judgement:
    """A candidate must not be worse than its baseline: the rung's released version, if it has one.

    Training mostly helps, and a few validation pictures cannot show that. So they only have to rule out harm, unless
    the comparison requires a gain.
    """
    if not is_measured:
        return Judgement.UNDECIDED
    if not has_baseline:
        return Judgement.APPROVED
    if not _is_complete(comparison):
        return Judgement.UNDECIDED
    outcome = outcome_of(comparison)
    if outcome is None:
        return Judgement.NOT_COMPARED
    return Judgement.APPROVED if outcome in {Outcome.GAINED, Outcome.LEVEL} else Judgement.NO_BETTER


def outcome_of(comparison: Comparison) -> Outcome | None:
    """Compare the mean validation scores. None if no held-back picture was measured with both versions."""
    before = comparison.before
    after = comparison.after
    if not (before.held_back and after.held_back):
        return None
    difference = Difference.of_scores(before.validation_score, after.validation_score, after.held_back)
    if difference.is_loss(SIGNIFICANT_SIGMAS) and -difference.gain > DIVERGENCE_LOSS:
        return Outcome.RUINED
    if difference.is_loss(comparison.tolerated_sigmas) and difference.gain < -_ROUNDING:
        return Outcome.WORSE
    required = comparison.required_sigmas if after.held_back < SMALL_FLEET else None
    if required is not None and difference.gain <= required * difference.error + _ROUNDING:
        return Outcome.UNPROVEN
    return Outcome.GAINED if difference.is_gain(SIGNIFICANT_SIGMAS) else Outcome.LEVEL


def _is_complete(comparison: Comparison) -> bool:
    if comparison.devices >= ENOUGH_DEVICES or comparison.waited_s >= PATIENCE_S:
        return True
    return comparison.outstanding <= TOLERANCE * (comparison.devices + comparison.outstanding)
