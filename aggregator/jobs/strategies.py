"""The four ways in which a job learns. `Job.strategy` picks one, and other code follows what it says.

                 kinds of round       next work        released         precisions
    Pretrained   solve, score, tune   by the planner   every version    a ladder of rungs
    Masked       masked_solve         when sums wait   every version    the top rung
    FromScratch  train, calibrate     in that order    some versions    those of the settings
    Private      vote                 always the same  some versions    those of the settings

A strategy only names its kinds (`aggregator.rounds.kinds`), its scheduler (`aggregator.rounds.schedulers`) and its
rule for release (`aggregator.models.versions`), since those need the database.
"""

from dataclasses import dataclass
from typing import ClassVar, Literal

from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.protocol import networks
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import needs_training, with_pixels
from bitfleet.protocol.networks.pretrained import PretrainedNetwork

KindName = Literal["train", "calibrate", "vote", "solve", "masked_solve", "score", "tune"]
SchedulerName = Literal["in_order", "masked", "planned"]
ReleaseName = Literal["some_versions", "every_version", "evaluated_by_devices"]


@dataclass(frozen=True)
class Strategy:
    """How a job learns. The methods are those of a job that trains all layers, and so has no ladder.

    Attributes:
        architecture, precisions, method: the job's settings.
        kinds: the kinds of round, the most urgent first. The first is the main one.
        scheduler: what decides on the next work.
        release: which versions reach the devices, and who evaluates them.
        classes_grow: whether devices can add classes. A trained classifier has one output for each from the start.
        takes_late_answers: whether an upload still counts after its round has closed, whatever `max_staleness` says.
    """

    architecture: str
    precisions: tuple[Precision, ...]
    method: str
    kinds: ClassVar[tuple[KindName, ...]]
    scheduler: ClassVar[SchedulerName] = "in_order"
    release: ClassVar[ReleaseName] = "some_versions"
    classes_grow: ClassVar[bool] = False
    takes_late_answers: ClassVar[bool] = False

    @property
    def rungs(self) -> tuple[Precision, ...]:
        """The ladder, from the top. Each rung has a classifier and a measured accuracy of its own."""
        return ()

    @property
    def sharing_rungs(self) -> tuple[Precision, ...]:
        """The rungs that one run of fine-tuning serves, beginning with the top. Empty if each rung trains alone."""
        return ()

    @property
    def rung_architecture(self) -> str:
        """The network whose pixels are part of a rung's name. Empty if precisions have no pixels."""
        return ""

    @property
    def pretrained_network(self) -> PretrainedNetwork | None:
        """The catalogue's network whose features the classifier is solved from."""
        return None

    def rung_name(self, rung: str) -> str:
        """Return the name that people read."""
        return rung

    def why_no_rung(self, rung: Precision) -> str:  # noqa: ARG002
        """Say why the job cannot make a rung that its network has. Empty if it can."""
        return "a job that trains from scratch has no rungs"

    def require_rungs(self, name: str, *, several: bool = False) -> None:  # noqa: ARG002
        """Raise CommandRefused unless the job with this name has a rung, or a choice of `several`."""
        raise CommandRefused(Fault.CONFLICT, f"job {name} trains from scratch, so it has no rungs")

    def unchecked_labels(self, otherwise: str) -> str:  # noqa: ARG002
        """Say which mistakes in labels the job cannot find. `otherwise` is the answer if it compares devices' sums."""
        return ""


class FromScratch(Strategy):
    """Devices train all layers at their own precision, and the aggregator averages their updates."""

    kinds = ("train", "calibrate")


class Private(Strategy):
    """Devices train, and send one noisy vote for each weight (docs/research/differential-privacy.md)."""

    kinds = ("vote",)


class _Solved(Strategy):
    """The classifier is solved from sums of a pretrained backbone's features."""

    classes_grow = True

    @property
    def rung_architecture(self) -> str:
        return self.architecture

    @property
    def pretrained_network(self) -> PretrainedNetwork | None:
        return networks.pretrained_of(self.architecture)

    @property
    def sharing_rungs(self) -> tuple[Precision, ...]:
        """Rungs below four bits always train alone: they move the weights much further than the others can bear."""
        if Method.parse(self.method).base != "mqat":
            return ()
        return (TOP, *(each for each in self.rungs[1:] if not needs_training(each)))

    def rung_name(self, rung: str) -> str:
        return with_pixels(rung, networks.parse(self.architecture))


class Pretrained(_Solved):
    """The default. Each rung of a ladder gets its own classifier, and its backbone is fine-tuned if that helps."""

    kinds = ("solve", "score", "tune")
    scheduler = "planned"
    release = "evaluated_by_devices"
    takes_late_answers = True

    @property
    def rungs(self) -> tuple[Precision, ...]:
        return (TOP, *(each for each in self.precisions if each != TOP and each.activation_bits <= 8))

    def why_no_rung(self, rung: Precision) -> str:  # noqa: ARG002
        return ""

    def require_rungs(self, name: str, *, several: bool = False) -> None:
        pass

    def unchecked_labels(self, otherwise: str) -> str:
        return otherwise


class Masked(_Solved):
    """The aggregator sees only the total of all sums (docs/research/secure-aggregation.md).

    Masks would hide the accuracy of a lower rung, so there is none.
    """

    kinds = ("masked_solve",)
    scheduler = "masked"
    release = "every_version"

    @property
    def rungs(self) -> tuple[Precision, ...]:
        return (TOP,)

    def why_no_rung(self, rung: Precision) -> str:
        return "" if rung in {TOP, FP32} else f"with secure aggregation, expected {TOP} or {FP32}"

    def require_rungs(self, name: str, *, several: bool = False) -> None:
        if several:
            raise CommandRefused(Fault.CONFLICT, f"job {name} uses secure aggregation, so it has only one rung")

    def unchecked_labels(self, otherwise: str) -> str:  # noqa: ARG002
        return "Labels are not compared between devices, because their feature sums are masked."
