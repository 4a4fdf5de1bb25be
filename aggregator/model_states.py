"""Where a job's models stand: the files in use, what each rung is doing, and what fine-tuning has done.

The API serves these records as they are, so commands load this module, and it imports nothing heavy.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated

from pydantic import BaseModel, Field, computed_field

from bitfleet.aggregator.planner.accuracy import ModelAccuracy, on_test_pictures
from bitfleet.aggregator.planner.waits import Why
from bitfleet.common.number_formats import plural
from bitfleet.protocol.classifier.gain import Change


@dataclass(frozen=True, slots=True)
class Deployed:
    """A model file and how many devices run it. Accuracy ranges from 0 to 1, and is null if not evaluated.

    In a pretrained fleet, `claim` is the accuracy in words, with its range and basis.
    """

    version: int
    precision: str
    devices: int
    accuracy: float | None
    claim: str = ""


class Stage(StrEnum):
    """How far a version has come."""

    MADE = "made"
    """It has new layers, and needs a classifier."""
    SOLVED = "solved"
    """It has a classifier, and is being measured."""
    RESTORED = "restored"
    """It has earlier layers, or another network. These need a classifier but no comparison."""
    APPROVED = "approved"
    """It is released as soon as it has the fleet's newest pictures."""
    RELEASED = "released"
    TRAINING = "training"
    """Its training has rounds to go."""
    RETIRED = "retired"
    """A candidate that was dropped, or has a successor. Any candidate may retire."""


@dataclass(frozen=True, slots=True)
class RungActivity:
    """What a rung is doing, or why it waits."""

    rung: str
    code: Why
    text: Annotated[str, Field(description="the same for people, with the reasons that devices have given")]
    is_busy: Annotated[bool, Field(description="whether work on it is under way, or about to go on")]
    stage: Annotated[Stage | None, Field(description="of its newest version; null until it is made")]
    requested: bool
    training_requested: bool


# --- a device's test pictures ---


class ClassTest(BaseModel):
    """The result on one class."""

    name: str
    pictures: int
    right: int
    predicted: int = Field(description="how many pictures of any class were taken for this one")

    @computed_field(description="null if the class was never predicted")  # type: ignore[prop-decorator]
    @property
    def precision(self) -> float | None:
        return self.right / self.predicted if self.predicted else None

    @computed_field(description="null if the class has no test picture")  # type: ignore[prop-decorator]
    @property
    def recall(self) -> float | None:
        return self.right / self.pictures if self.pictures else None


class DeviceTest(BaseModel):
    """What the very file that a device runs gets on its test pictures, as the device reports it."""

    pictures: int = Field(description="those that count; 0 if all were left out")
    right: int
    available: int = Field(description="all in its test folder, of which at most 1,000 are tested")
    other_classes: int = Field(description="left out, because the model does not have their classes")
    copies: int = Field(description="left out, because they are training pictures too")
    unreadable: int
    has_one_class: bool = Field(description="whether all that count are of one class")
    classes: list[ClassTest] = Field(description="empty in lists of devices")

    @property
    def _record(self) -> ModelAccuracy | None:
        return on_test_pictures(0, self.right / self.pictures, self.pictures) if self.pictures else None

    @computed_field(description="`unknown` counts as wrong")  # type: ignore[prop-decorator]
    @property
    def accuracy(self) -> float | None:
        return self._record.value if self._record else None

    @computed_field(description="holds the accuracy nine times out of ten")  # type: ignore[prop-decorator]
    @property
    def range(self) -> tuple[float, float] | None:
        return self._record.range if self._record else None

    @property
    def figure(self) -> str:
        if self._record is None:
            return "no usable picture"
        return self._record.figure + (", one class" if self.has_one_class else "")

    @property
    def text(self) -> str:
        if self._record is None:
            return "not known on this device, which has no usable test picture"
        return f"{self._record.figure} on its {plural(self.pictures, 'test picture')}"

    @computed_field(description="sentences on the pictures and classes that were not tested")  # type: ignore[prop-decorator]
    @property
    def notes(self) -> list[str]:
        counts = {
            "of classes that the model does not have": self.other_classes,
            "with a copy among the training pictures": self.copies,
            "that cannot be read": self.unreadable,
            "beyond the sample": self.available - self.pictures - self.other_classes - self.copies - self.unreadable,
        }
        notes = [f"Left out: {plural(count, 'test picture')} {why}." for why, count in counts.items() if count > 0]
        if self.has_one_class:
            notes.append("All test pictures are of one class, so the figure says nothing about the others.")
        return notes


# --- fine-tuning ---


class Validation(BaseModel):
    """A rung's accuracy before and after fine-tuning, on the devices that have measured both versions."""

    rung: str
    outcome: str = Field(description="by the validation score: gained, level, unproven, worse or ruined")
    before: float
    after: float
    pictures_before: int = Field(description="more than `pictures` if the figure for those alone is not known")
    pictures: int
    baseline: int | None = Field(default=None, description="the version before; null if not recorded")
    candidate: int | None = Field(default=None, description="the version after, which is released under a new number")


class TrainingState(StrEnum):
    """What has become of a training. The API has the values: only add."""

    RUNNING = "running"
    VALIDATING = "validating"
    IN_USE = "in-use"
    NOT_IN_USE = "not-in-use"
    REJECTED = "rejected"
    DIVERGED = "diverged"
    STOPPED = "stopped"


class TrainingStep(BaseModel):
    """A round of training whose updates were merged."""

    round: int
    loss: float | None = Field(description="mean cross-entropy on the training pictures; null if not recorded")


class TrainingCost(BaseModel):
    """The totals of all devices, with validation."""

    energy_mj: float = Field(description="for computing")
    energy_source: str = Field(description="measured, or modelled if any of it is")
    sent_bytes: int = Field(description="by devices")
    received_bytes: int = Field(description="by devices: broadcasts, and downloads since their previous updates")


class TrainingResult(Validation):
    """What a fine-tuning has done to a rung."""

    accuracy_before: ModelAccuracy | None = Field(description="null unless both versions have a figure on one basis")
    accuracy_after: ModelAccuracy | None
    change: Change


class TrainingView(BaseModel):
    """The fine-tuning of one rung, or of several that share it."""

    rungs: list[str]
    state: TrainingState
    rounds: list[int] = Field(description="in order, with those that were paused and those that validated it")
    steps: list[TrainingStep]
    steps_planned: int = Field(description="0 if not recorded")
    began_at: float
    ended_at: float | None
    results: list[TrainingResult] = Field(description="also of the rungs that were made from it")
    cost: TrainingCost | None = Field(description="null if not recorded, or if devices behind leaves took part")
    is_unproven: bool = Field(default=False, description="whether the validation pictures resemble those of training")
    is_second_run: bool = Field(default=False, description="whether it is the longer run that follows a released one")
    is_paused: bool = Field(default=False, description="whether it is unfinished, and waits until rounds are resumed")
