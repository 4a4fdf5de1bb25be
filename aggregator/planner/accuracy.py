"""The one record of a model's accuracy, and how it follows from the devices' results.

A model is often measured on only some pictures: a fine-tuned one has seen the others, or their device is away. Those
may be much easier or harder than the rest. So the rest gets the accuracy of a *reference*, which is a pretrained model
that was measured on all pictures, plus the model's gain over the reference on the pictures that both were measured on.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from functools import reduce
from operator import or_
from typing import Any, Final, Self

from pydantic import BaseModel, ConfigDict, Field, computed_field

from bitfleet.common.number_formats import plural
from bitfleet.protocol.classifier.accuracy import APPLIES_TO, TOO_FEW, TOO_FEW_ADVICE, Claim, are_most
from bitfleet.protocol.classifier.gain import FEW_GROUPS, Difference, with_range
from bitfleet.protocol.classifier.held_out import Grouping
from bitfleet.protocol.stored import from_stored

GROUPED_SHARE: Final = 0.25
"""Whole days or objects must cover this share of the pictures to stand for the fleet."""
MOST_CHANGE: Final = 0.25
"""A reference no longer applies to a device whose number of pictures has changed by this share."""
LEARNED_BY_HEART: Final = 0.95
"""A model classifies at least this share of its training pictures correctly."""
FEW_DEVICES: Final = 10
FEW_PICTURES: Final = 50
"""A figure from fewer says so, if they are at most half of the fleet's devices, or a fifth of its pictures."""
NEW_BASIS_S: Final = 7 * 86_400.0
"""For this long after a figure's basis has changed, new versions mention it too."""
COPIES_WARNING: Final = "That is far more than the devices measure: check that they have no copies of test pictures"


class Basis(StrEnum):
    """The pictures that an accuracy applies to, the best first. The API has the values: only add."""

    TEST = "test-pictures"
    DAYS = "days"
    OBJECTS = "objects"
    SIMILAR = "similar-pictures"
    UNKNOWN = "validation-pictures"
    """Leaves, and some agents, do not say with a score how it was validated."""
    SEEN = "seen-pictures"
    """The job's start file may have learned from them."""


class ModelAccuracy(BaseModel):
    """The accuracy of one version of a model."""

    model_config = ConfigDict(frozen=True)

    version: int
    value: float
    basis: Basis
    pictures: int = Field(description="those that the figure stands for")
    measured: int = Field(description="those of them that this very version has classified")
    groups: int = Field(description="the days or objects among the measured pictures, or else their number")
    devices: int = Field(default=0, description="those that have the pictures")
    may_be_copies: bool = Field(default=False, description="whether test pictures are suspiciously easy")
    fleet_pictures: int = Field(default=0, description="all that the version has learned from")
    fleet_devices: int = Field(default=0, description="all that had pictures when it was measured")
    has_small_classes: bool = Field(default=False, description="whether most are too small to cross-validate")
    unrecorded_devices: int = Field(default=0, description="those that may validate with pictures they fine-tuned on")
    unproven_gain: float = Field(default=0.0, description="of fine-tuning on similar pictures; `value` leaves it out")
    previous_basis: Basis | None = Field(default=None, description="that of the rung's figure until `basis_since`")
    basis_since: float = Field(default=0.0, description="in seconds since 1970; 0 without a `previous_basis`")

    @computed_field(description="otherwise the value is an upper bound or, with small classes, only ranks versions")  # type: ignore[prop-decorator]
    @property
    def predicts_new_pictures(self) -> bool:
        return self.basis in {Basis.TEST, Basis.DAYS, Basis.OBJECTS} and not self.has_small_classes

    @property
    def _is_gain_on_few_groups(self) -> bool:
        return self.predicts_new_pictures and self.measured < self.pictures and self.groups <= FEW_GROUPS

    @computed_field(description="holds the accuracy nine times out of ten; null if the pictures cannot give one")  # type: ignore[prop-decorator]
    @property
    def range(self) -> tuple[float, float] | None:
        return self.claim.range if self.predicts_new_pictures and not self._is_gain_on_few_groups else None

    @computed_field(description="value, range and basis, as every screen shows them")  # type: ignore[prop-decorator]
    @property
    def text(self) -> str:
        if self.has_small_classes:
            return f"{self.figure}, {TOO_FEW}"
        text = f"{self.figure} {self.applies_to}"
        if self.unproven_gain:
            text += ", before fine-tuning"
        if self._small_parts:
            text += f", from {' and '.join(self._small_parts)}"
        return f"{text}. {COPIES_WARNING}" if self.may_be_copies else text

    @property
    def _small_parts(self) -> list[str]:
        """Name what the figure rests on, if that is little."""
        parts = []
        if 0 < self.devices < FEW_DEVICES and 2 * self.devices <= self.fleet_devices:
            parts.append(f"{self.devices} of {self.fleet_devices:,} devices")
        elif self.measured < FEW_PICTURES and 5 * self.measured <= self.fleet_pictures:
            parts.append(f"{self.measured} of {self.fleet_pictures:,} pictures")
        if self._is_gain_on_few_groups:
            parts.append(f"only {plural(self.groups, 'day' if self.basis is Basis.DAYS else 'object')}")
        return parts

    @computed_field(description="sentences on why the figure may mislead")  # type: ignore[prop-decorator]
    @property
    def caveats(self) -> list[str]:
        if self.has_small_classes:
            return [TOO_FEW_ADVICE]
        found = []
        if self.previous_basis:
            before = self.model_copy(update={"basis": self.previous_basis}).applies_to
            found.append(
                f"The method has changed: earlier figures were {before}, and cannot be compared with this one."
            )
        if self.unrecorded_devices:
            devices = plural(self.unrecorded_devices, "device")
            found.append(
                f"The figure may be too high: {devices} cannot tell which pictures fine-tuned the model."
                " Test pictures would give a reliable one."
            )
        return found

    def without_unproven_gain(self, pretrained: float) -> "ModelAccuracy":
        """Limit a fine-tuned model's figure on similar pictures, which it may have learned by heart."""
        if self.basis is not Basis.SIMILAR or self.value <= pretrained:
            return self
        return self.model_copy(update={"value": pretrained, "unproven_gain": self.value - pretrained})

    @property
    def with_unproven_gain(self) -> float:
        return self.value + self.unproven_gain

    def with_change_of_basis(self, earlier: "ModelAccuracy", made_at: float) -> "ModelAccuracy":
        """Note a change of basis since the rung's `earlier` figure, or one that is still recent."""
        if Basis.UNKNOWN in {self.basis, earlier.basis}:
            return self
        if earlier.basis is not self.basis:
            return self.model_copy(update={"previous_basis": earlier.basis, "basis_since": made_at})
        if made_at - earlier.basis_since < NEW_BASIS_S:
            return self.model_copy(update=earlier.model_dump(include={"previous_basis", "basis_since"}))
        return self

    @property
    def claim(self) -> Claim:
        """The figure is no more certain than the pictures that were measured."""
        return Claim(round(self.value * self.measured), self.measured, self.groups, self.basis)

    @computed_field(description="value and range in words")  # type: ignore[prop-decorator]
    @property
    def figure(self) -> str:
        if self.has_small_classes:
            return "not known yet"
        shown = min(self.value, 0.99) if self.value < 1 else 1
        return with_range(shown, self.range) if self.range else f"{shown:.0%}"

    @property
    def applies_to(self) -> str:
        if self.basis is Basis.TEST:
            return f"on {plural(self.pictures, 'test picture')}"
        if self.basis is Basis.SEEN:
            return "at most, on pictures that the start model may have learned from"
        return APPLIES_TO.get(self.basis) or f"on {self.basis.replace('-', ' ')}"

    @property
    def method(self) -> str:
        """A sentence on how it was measured."""
        if self.basis is Basis.TEST and self.devices:
            return f"Measured with the common classifier, on the test pictures of {plural(self.devices, 'site')}."
        if self.basis is Basis.TEST:
            return "The aggregator ran the exported file on the test pictures."
        where = f"{plural(self.pictures, 'picture')} on {plural(self.devices, 'device')}"
        if self.basis is Basis.SEEN:
            return f"Measured on {where}."
        if self.unproven_gain:
            points = plural(max(1, round(100 * self.unproven_gain)), "point")
            return f"Cross-validated on {where}. Fine-tuning has added {points}, which may not hold on new pictures."
        if self.measured < self.pictures:
            return f"Estimated for {where}, from its gain over a pretrained model on {self.measured:,} of them."
        return f"Cross-validated on {where}."


@dataclass(frozen=True, slots=True)
class Result:
    """What a model gets right on the pictures of some devices.

    Attributes:
        is_partial: whether these are only the validation pictures.
        validation: the same for the validation pictures alone, if that is known.
    """

    right: float
    pictures: int
    grouping: Grouping | None = None
    is_partial: bool = False
    validation: "Result | None" = None
    devices: int = 1

    @property
    def basis(self) -> Basis:
        if self.grouping is None:
            return Basis.UNKNOWN
        return Basis(self.grouping.held_back) if self.grouping.held_back in APPLIES_TO else Basis.SIMILAR


Results = Mapping[str, Result]
"""By device."""


def estimate(version: int, classes: int, own: Results, references: Sequence[Results] = ()) -> ModelAccuracy | None:
    """Return a version's accuracy on the best basis that its results allow. None if they lack most of the classes."""
    everything = reduce(_extended, references, own)
    grouped = {device for device, result in everything.items() if result.basis in APPLIES_TO}
    measured = _only(own, grouped)
    results = reduce(_extended, (_only(reference, grouped) for reference in references), measured)
    if _pictures(results) >= max(1, GROUPED_SHARE * _pictures(everything)) and _has_most_classes(results, classes):
        days = sum(result.pictures for result in results.values() if result.basis is Basis.DAYS)
        basis = Basis.DAYS if 2 * days >= _pictures(results) else Basis.OBJECTS
        groups = sum(result.grouping.groups for result in measured.values() if result.grouping)
    else:
        measured = own
        results = everything
        basis = Basis.SIMILAR if all(result.grouping for result in own.values()) else Basis.UNKNOWN
        groups = _pictures(own)
    if not _pictures(measured) or (basis is Basis.SIMILAR and not _has_most_classes(results, classes)):
        return None
    return ModelAccuracy(
        version=version,
        value=min(1.0, max(0.0, _accuracy(results))),
        basis=basis,
        pictures=_pictures(results),
        measured=_pictures(measured),
        groups=groups,
        devices=sum(result.devices for result in results.values() if result.pictures),
    )


def on_test_pictures(version: int, value: float, pictures: int, sites: int = 0) -> ModelAccuracy:
    """`sites` is 0 if only the aggregator has any."""
    return ModelAccuracy(
        version=version,
        value=value,
        basis=Basis.TEST,
        pictures=pictures,
        measured=pictures,
        groups=pictures,
        devices=sites,
    )


def best_of(tested: ModelAccuracy | None, validated: ModelAccuracy | None) -> ModelAccuracy | None:
    """Test pictures come first. The aggregator cannot see whether devices have them, only that they are too easy."""
    if tested is None or validated is None or validated.has_small_classes:
        return tested or validated
    is_far_above = tested.claim.range[0] > validated.claim.range[1]
    return tested.model_copy(update={"may_be_copies": is_far_above and tested.value >= LEARNED_BY_HEART})


def paired_with(own: Results, reference: Results) -> Results:
    """Return a reference's results on the same pictures as `own`, for the devices that have both."""
    paired = {}
    for device, result in _only(own, reference).items():
        same = reference[device].validation if result.is_partial else reference[device]
        if same is not None and abs(result.pictures - same.pictures) <= MOST_CHANGE * same.pictures:
            paired[device] = same
    return paired


def _extended(own: Results, reference: Results) -> Results:
    """Add the pictures that only the reference was measured on."""
    paired = paired_with(own, reference)
    if not _pictures(paired):
        return own
    unmeasured = _unmeasured(own, reference, paired)
    if not _pictures(unmeasured):
        return own
    gain = _accuracy(_only(own, paired)) - _accuracy(paired)
    if gain > 0 and 1 >= _accuracy(unmeasured) > _accuracy(paired):  # easier pictures have fewer mistakes to correct
        gain *= (1 - _accuracy(unmeasured)) / (1 - _accuracy(paired))
    results = dict(own)
    for device, rest in unmeasured.items():
        part = own.get(device, Result(0, 0, rest.grouping))
        grouping = rest.grouping if rest.basis is part.basis else part.grouping
        results[device] = Result(
            part.right + rest.right + gain * rest.pictures, part.pictures + rest.pictures, grouping
        )
    return results


def _unmeasured(own: Results, reference: Results, paired: Results) -> Results:
    """Return a reference's results on the pictures that `own` lacks."""
    results = {device: whole for device, whole in reference.items() if device not in own}
    for device, same in paired.items():
        whole = reference[device]
        results[device] = Result(whole.right - same.right, whole.pictures - same.pictures, whole.grouping)
    return results


def _only(results: Results, devices: Collection[str]) -> Results:
    return {device: result for device, result in results.items() if device in devices}


def _pictures(results: Results) -> int:
    return sum(result.pictures for result in results.values())


def _accuracy(results: Results) -> float:
    return sum(result.right for result in results.values()) / _pictures(results)


def _has_most_classes(results: Results, classes: int) -> bool:
    bits = reduce(or_, (result.grouping.class_bits for result in results.values() if result.grouping), 0)
    return are_most(bits.bit_count(), classes)


def pair_results(one: Results, other: Results) -> tuple[Results, Results]:
    """Return two models' results on the same pictures, for the devices that have measured both.

    A fine-tuned model shares only the validation pictures with a pretrained one. Where devices do not report those,
    which is optional, their totals have to do. Both parts are empty if no device has measured both.
    """
    on_all = _matched(one, other)
    on_validation = _matched(_validation_part(one), _validation_part(other))
    best = max(on_all, on_validation, key=lambda pair: len(pair[0]))
    if best[0]:
        return best
    devices = one.keys() & other.keys()
    return {device: one[device] for device in devices}, {device: other[device] for device in devices}


def _matched(own: Results, reference: Results) -> tuple[Results, Results]:
    paired = paired_with(own, reference)
    return {device: own[device] for device in paired}, paired


def _validation_part(results: Results) -> Results:
    parts = {device: result if result.is_partial else result.validation for device, result in results.items()}
    return {device: replace(part, is_partial=False) for device, part in parts.items() if part and part.pictures}


# --- ratings, and whether the difference between two of them is more than chance ---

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
