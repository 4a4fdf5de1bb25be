"""Judge versions: whether one has all the pictures, is better than the one in use, and is up to date."""

from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, StrEnum, auto
from itertools import zip_longest
from typing import Final

from bitfleet.aggregator.planner.runs import Run
from bitfleet.aggregator.planner.site_tests import PairedTests
from bitfleet.aggregator.planner.waits import some_of
from bitfleet.protocol.classifier.gain import REPORTED_SIGMAS, Difference
from bitfleet.protocol.classifier.held_out import Score

# --- nothing learned is lost: the pictures of each class behind two models ---

TOLERANCE: Final = 0.1
"""The share of a class's pictures that a model may lack. A large fleet always has some devices that are away."""

Pictures = Mapping[str, int]
"""The number of pictures by class name."""


@dataclass(frozen=True, slots=True)
class MissingData:
    """The pictures that the fleet has learned, and that a backbone has no feature sums for.

    Attributes:
        missing: their number, by device or leaf.
        classes: those of which too many are missing.
        holders: the devices and leaves that have the missing pictures of these classes.
        is_arriving: whether a device that is online is about to send some of them.
        is_held_back: whether they are missing because the labels of their holders are held back.
    """

    missing: Mapping[str, int] = field(default_factory=dict)
    classes: tuple[str, ...] = ()
    holders: tuple[str, ...] = ()
    is_arriving: bool = False
    is_held_back: bool = False

    @property
    def exceeds_tolerance(self) -> bool:
        return bool(self.classes)

    @property
    def allows_release(self) -> bool:
        return not (self.exceeds_tolerance or self.is_arriving)


def gap_of(missing: Mapping[str, Pictures], learned: Pictures, online: Collection[str] = ()) -> MissingData:
    """Judge what is `missing` from each device or leaf, given what the fleet has `learned`."""
    missing = {sender: pictures for sender, pictures in missing.items() if pictures}
    total = Counter[str]()
    for pictures in missing.values():
        total.update(pictures)
    short = {name for name, count in total.items() if count > TOLERANCE * learned.get(name, 0)}
    holders = (sender for sender, pictures in missing.items() if not short.isdisjoint(pictures))
    return MissingData(
        missing={sender: sum(pictures.values()) for sender, pictures in missing.items()},
        classes=tuple(sorted(short)),
        holders=tuple(sorted(holders)),
        is_arriving=any(sender in online for sender in missing),
    )


def dispensable(senders: Mapping[str, Pictures], learned: Pictures) -> set[str]:
    """Select senders, in their order, whose pictures together stay within the tolerance."""
    total = Counter[str]()
    found = set[str]()
    for sender, pictures in senders.items():
        if all(total[name] + count <= TOLERANCE * learned.get(name, 0) for name, count in pictures.items()):
            total.update(pictures)
            found.add(sender)
    return found


def covers(one: Pictures, other: Pictures) -> bool:
    """Whether a model has about as many pictures of each class as another. True if its pictures are unknown."""
    return not one or all(one.get(name, 0) >= (1 - TOLERANCE) * count for name, count in other.items())


# --- whether a candidate is good enough ---

ENOUGH_DEVICES: Final = 50
"""A comparison on this many devices does not wait for others."""
PATIENCE_S: Final = 7 * 86_400.0
"""How long a comparison waits for devices that connect only now and then."""
SIGNIFICANT_SIGMAS: Final = 2.0
"""A gain of this many standard errors is worth another training."""
LIKELY_SIGMAS: Final = 1.0
"""Test pictures overrule validation if they differ from it by this many standard errors."""
MANY_TWINS: Final = 0.25
"""If this share of the pictures has a twin, they show few different things, which fine-tuning learns by heart."""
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
        accuracy: the difference in accuracy on the validation pictures.
        tests: the results on test pictures, if there are enough.
        is_on_similar: whether most validation pictures are of the same day or object as the training pictures.
        needs_proof: whether the evidence is so weak that only a clear gain counts.
        goes_back: whether the candidate is the pretrained network, and the version in use the trained one.
    """

    before: Score = field(default_factory=Score)
    after: Score = field(default_factory=Score)
    devices: int = 0
    outstanding: int = 0
    waited_s: float = 0.0
    required_sigmas: float | None = None
    tolerated_sigmas: float = Run().tolerated_sigmas
    accuracy: Difference | None = None
    classes: int = 0
    tests: PairedTests | None = None
    is_on_similar: bool = False
    needs_proof: bool = False
    goes_back: bool = False

    @property
    def has_clear_gain(self) -> bool:
        """On the validation pictures. With two classes, their score is the accuracy on another scale."""
        if self.accuracy is None:
            return False
        score = Difference.of_scores(self.before.validation_score, self.after.validation_score, self.after.held_back)
        return self.accuracy.is_gain(REPORTED_SIGMAS) or (self.classes > 2 and score.is_gain(REPORTED_SIGMAS))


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
    """Test pictures come first, and validation decides what they leave open. None if there is nothing to compare."""
    if comparison.goes_back:
        return Outcome.GAINED if _is_pretrained_better(comparison) else Outcome.UNPROVEN
    validated = _by_validation(comparison)
    if comparison.tests and validated is not Outcome.RUINED:
        is_backed = validated in {Outcome.GAINED, Outcome.LEVEL} and not comparison.is_on_similar
        if comparison.tests.is_gain():
            return Outcome.GAINED
        if comparison.tests.difference.is_loss(LIKELY_SIGMAS if is_backed else 0.0):
            return Outcome.WORSE
        if comparison.tests.is_gain(LIKELY_SIGMAS):
            return validated if is_backed else Outcome.LEVEL
    if validated in {Outcome.GAINED, Outcome.LEVEL} and comparison.needs_proof and not comparison.has_clear_gain:
        return Outcome.UNPROVEN
    return validated


def _is_pretrained_better(comparison: Comparison) -> bool:
    tests = comparison.tests
    if tests and (tests.is_gain() or tests.difference.is_loss(0.0)):
        return tests.is_gain()
    return comparison.has_clear_gain and not comparison.is_on_similar


def _by_validation(comparison: Comparison) -> Outcome | None:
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


# --- a version is current exactly if what it was made from is unchanged; nothing else decides that ---


@dataclass(frozen=True, slots=True)
class Inputs:
    """What a classifier was solved from. Parts of it may be unknown, as on a leaf.

    Attributes:
        sums: the fingerprint of the feature sums, and of the classes that were merged, removed or renamed.
        names: those of its classes, by label.
        flips: the flipped copies in its sums, with a byte for each label.
    """

    backbone: str
    sums: str | None
    names: Mapping[int, str] | None = None
    flips: bytes = b""


@dataclass(frozen=True, slots=True)
class Present:
    """What a rung's classifier would be solved from now.

    Attributes:
        backbone: empty if its fine-tuning was withdrawn.
        allowed_flips: None if the job's settings are not known.
        outdated_senders: the devices and leaves whose pictures differ from their stored sums.
        awaits_flips, awaits_scores: whether devices that are online have yet to send flipped copies, or to measure it.
    """

    backbone: str
    sums: str
    names: Mapping[int, str]
    allowed_flips: bytes | None = None
    outdated_senders: Sequence[str] = ()
    awaits_flips: bool = False
    awaits_scores: bool = False


class Change(Enum):
    """How the present differs from a version's inputs."""

    PICTURES = auto()
    SUMS = auto()
    NAMES = auto()
    FLIPS = auto()
    BACKBONE = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class Freshness:
    """The result of `assess`."""

    changes: frozenset[Change]
    present: Present

    @property
    def is_current(self) -> bool:
        return not self.changes

    @property
    def is_stale(self) -> bool:
        """Whether it is known not to be current."""
        return bool(self.changes - {Change.UNKNOWN})

    @property
    def needs_solving(self) -> bool:
        """Whether the stored sums would give another classifier."""
        return not self.changes.isdisjoint({Change.SUMS, Change.NAMES})

    @property
    def is_finished(self) -> bool:
        """Whether the fleet has no work left for it, apart from fine-tuning."""
        return not (self.is_stale or self.present.awaits_flips or self.present.awaits_scores)

    def describe(self, rung: str, *, names_devices: bool = True) -> list[str]:
        """Return a clause for each reason why it is not current."""
        senders = some_of(self.present.outdated_senders) if names_devices else "some devices"
        return [_CLAUSES[change].format(rung=rung, senders=senders) for change in Change if change in self.changes]


_CLAUSES: Final[Mapping[Change, str]] = {
    Change.PICTURES: "{rung} has not learned the latest changes to the pictures of {senders}",
    Change.SUMS: "{rung} has not been fitted to the latest pictures or classes",
    Change.NAMES: "{rung} has class names that have changed since",
    Change.FLIPS: "{rung} has learned from flipped copies that are no longer allowed",
    Change.BACKBONE: "{rung} was fine-tuned before a reset, or with a device that is forgotten",
    Change.UNKNOWN: "{rung} is of unknown age: what it was made from was not recorded",
}


def assess(recorded: Inputs, present: Present) -> Freshness:
    differs = {
        Change.PICTURES: bool(present.outdated_senders),
        Change.SUMS: recorded.sums not in {None, present.sums},
        Change.NAMES: any(present.names.get(label) != name for label, name in (recorded.names or {}).items()),
        Change.FLIPS: present.allowed_flips is not None and has_other_flips(recorded.flips, present.allowed_flips),
        Change.BACKBONE: recorded.backbone != present.backbone,
        Change.UNKNOWN: recorded.names is None,
    }
    return Freshness(frozenset(change for change in Change if differs[change]), present)


def has_other_flips(flips: bytes, allowed: bytes) -> bool:
    return any(used & ~limit for used, limit in zip_longest(flips, allowed, fillvalue=0))
