"""Whether one model is better than another on the same pictures, and what devices gain from their fleet.

The difference between two models has the standard error

    error = spread / √pictures

The spread is the standard deviation of the change in one picture's result. Devices of every release report totals, and
not which pictures a model gets right, so the spread is assumed. Each caller names how many standard errors it requires.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from enum import StrEnum
from math import sqrt
from typing import Any, Final, Self

from bitfleet.protocol.classifier.accuracy import APPLIES_TO, RANGE_SIGMAS, Claim
from bitfleet.protocol.wire.messages import Stage, StageResult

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


# --- Whether a change is more than chance ---

LARGE_GAIN: Final = 0.1
"""Pictures that cannot rule out this gain are too few to report none."""
REPORTED_SIGMAS: Final = RANGE_SIGMAS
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


# --- A device's accuracy alone, with the fleet and fine-tuned (BF-241) ---

TITLES: Final = {"alone": "alone", "fleet": "with the fleet", "fine_tuned": "fine-tuned"}
FEW_GROUPS: Final = 2
"""A gain on so few days or objects says little about the next one, however many pictures they have."""
_OWN: Final = (Stage.ALONE, Stage.OWN_CLASSIFIER, Stage.ONLY_DEVICE)
_STAGES: Final = frozenset(Stage)


class Verdict(StrEnum):
    """Whether the fleet's model is more accurate than a device's own."""

    HELPS = "helps"
    MAY_HELP = "may-help"
    NO_HELP = "no-help"
    ONE_CLASS = "one-class"
    ONLY_DEVICE = "only-device"
    MASKED = "masked"
    UNKNOWN = "unknown"
    TOO_FEW = "too-few-to-tell"


def stages_in(tensors: Mapping[str, Any]) -> tuple[StageResult, ...]:
    """Read the results of `edge.inference.classifier.evaluation`."""
    return tuple(StageResult(stage.value, *tensors[stage].tolist()) for stage in Stage if stage in tensors)


def with_range(accuracy: float, ends: Iterable[float]) -> str:
    low, high = ends
    return f"{accuracy:.0%} ({100 * low:.0f} to {100 * high:.0f})"


@dataclass(frozen=True, slots=True)
class Gain:
    """The results of some devices, by stage. `unhelped` counts those of several devices that gain no accuracy."""

    stages: Mapping[str, StageResult]
    held_back: str = ""
    devices: int = 1
    unhelped: int = 0

    @classmethod
    def of(cls, stages: Iterable[StageResult], held_back: str) -> Self:
        """Take what one device has reported."""
        possible = (each for each in stages if each.stage in _STAGES and each.right <= each.pictures)
        return cls({each.stage: each for each in possible}, held_back)

    def __add__(self, other: "Gain") -> "Gain":
        """Both must have the same stages."""
        stages = {stage: _sum(each, other.stages[stage]) for stage, each in self.stages.items()}
        return Gain(stages, self.held_back, self.devices + other.devices, self.unhelped + other.unhelped)

    def __str__(self) -> str:
        return ", ".join(f"{TITLES[key]} {_figure(claim)}" for key, claim in self.claims.items())

    @property
    def is_proven(self) -> bool:
        """Whether whole days or objects were held back."""
        return self.held_back in APPLIES_TO

    @property
    def classes_alone(self) -> int | None:
        return self._classes(*_OWN)

    @property
    def classes_with_fleet(self) -> int | None:
        return self._classes(Stage.FINE_TUNED, Stage.FLEET, Stage.ONLY_DEVICE)

    @property
    def claims(self) -> dict[str, Claim]:
        """The known accuracies, by the keys of `TITLES`. A single class would always be right, and has none."""
        results = zip(
            TITLES, (self._first(*_OWN), self._first(Stage.FLEET), self._first(Stage.FINE_TUNED)), strict=True
        )
        return {
            key: Claim(each.right, each.pictures, each.groups, self.held_back)
            for key, each in results
            if each and each.pictures and each.classes > self.devices
        }

    @property
    def verdict(self) -> Verdict:
        if Stage.ONLY_DEVICE in self.stages:
            return Verdict.ONLY_DEVICE
        if self.classes_alone == 1:
            return Verdict.ONE_CLASS
        claims = self.claims
        alone = claims.get("alone")
        shared = claims.get("fine_tuned") or claims.get("fleet")
        if alone is None or shared is None:
            return Verdict.UNKNOWN
        change = judge_change(alone.accuracy, shared.accuracy, shared.worth)
        if change is Change.TOO_FEW:
            return Verdict.TOO_FEW
        if shared.accuracy <= alone.accuracy:
            return Verdict.NO_HELP
        return Verdict.HELPS if change is Change.GAIN else Verdict.MAY_HELP

    def _first(self, *stages: Stage) -> StageResult | None:
        return next((self.stages[stage] for stage in stages if stage in self.stages), None)

    def _classes(self, *stages: Stage) -> int | None:
        found = self._first(*stages)
        return round(found.classes / self.devices) if found else None


def _figure(claim: Claim) -> str:
    return with_range(claim.accuracy, claim.range) if claim.groups > FEW_GROUPS else f"{claim.accuracy:.0%}"


def _sum(one: StageResult, other: StageResult) -> StageResult:
    return StageResult(
        one.stage,
        one.right + other.right,
        one.pictures + other.pictures,
        one.groups + other.groups,
        one.classes + other.classes,
    )
