"""The menu of a fleet that trains from scratch: the precisions of its one model, each with every way to train it.

A precision's expected accuracy is evaluated on the fleet's exports if possible, and otherwise assumed.

For weights of 8, 6, 4, 3, 2 and 1 bits with 8-bit activations, the assumed losses relative to fp32 are this project's
limits for trained precisions (preset `qrfl`). The others are guesses that preserve the order. Only differences matter:
precisions that were not evaluated keep their assumed distance from those that were.

A wider precision is never expected to be worse than a narrower one. Results that suggest otherwise are noise from too
few pictures or too little training.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import fmean
from types import MappingProxyType
from typing import Final

from bitfleet.aggregator.planner import capabilities
from bitfleet.aggregator.planner.bits.choice import training_options
from bitfleet.aggregator.planner.inputs import DeviceState, JobSettings
from bitfleet.aggregator.planner.rungs.choice import Decision
from bitfleet.aggregator.planner.rungs.options import PRIOR_FP32, UNIT, Common, Expected, Member
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.model.precision import Precision

WEIGHT_LOSS: Final = MappingProxyType(
    {32: 0.0, 16: 0.001, 8: 0.003, 7: 0.0035, 6: 0.004, 5: 0.0045, 4: 0.005, 3: 0.007, 2: 0.012, 1: 0.02}
)
ACTIVATION_LOSS: Final = MappingProxyType({32: 0.0, 8: 0.003, 4: 0.006, 3: 0.01, 2: 0.018, 1: 0.04})


@dataclass(frozen=True, slots=True)
class Profiles:
    """A `choice.Menu`.

    Attributes:
        trained: the precisions that the model has a profile for.
        is_over: whether the job has finished its last round.
        rated: the accuracies of the latest exports, by precision.
        training_mj: what a pass over a picture has taken each device, if budgets must cover rounds.
        pinned: the precisions that pins leave to devices.
    """

    job: JobSettings
    trained: Collection[str]
    is_over: bool
    rated: Mapping[str, Sequence[float]] = field(default_factory=dict)
    training_mj: Mapping[str, tuple[float, Source]] = field(default_factory=dict)
    pinned: Mapping[str, Sequence[Precision]] = field(default_factory=dict)

    def with_accuracies(self, common: Common) -> Common:
        return replace(common, accuracy=expected(self.job.precisions, self.rated), beats=beaten(self.rated))

    def offered_to(self, device: DeviceState) -> Sequence[Precision]:
        """A device that cannot train a profile needs a trained one: the steps of another make a poor model."""
        if pinned := self.pinned.get(device.id):
            return [precision for precision in self.job.precisions if precision in pinned]
        trains = capabilities.trains_everything(self.job, device) and not self.job.trains_classifier_alone
        if self.trained and (self.is_over or not trains):
            return [precision for precision in self.job.precisions if str(precision) in self.trained]
        return self.job.precisions

    def with_options(self, member: Member, device: DeviceState, common: Common) -> Member:  # noqa: ARG002
        precisions = tuple(capabilities.runnable(device, self.offered_to(device)))
        training_mj, training_source = self.training_mj.get(device.id, (None, Source.PREDICTED))
        options = training_options(self.job, device.info.codecs) if member.samples else member.training_options
        return replace(
            member,
            precisions=precisions,
            reading_mj=dict.fromkeys(map(str, precisions), device.info.frame_mj),
            training_options=options,
            training_mj=training_mj,
            training_source=training_source,
        )

    def completed(self, decision: Decision, member: Member, device: DeviceState, common: Common) -> Decision:  # noqa: ARG002
        return decision


def prior(precision: Precision) -> float:
    """Return the assumed accuracy of a precision that was never evaluated."""
    return PRIOR_FP32 - WEIGHT_LOSS[precision.weight_bits] - ACTIVATION_LOSS[precision.activation_bits]


def expected(precisions: Sequence[Precision], rated: Mapping[str, Sequence[float]]) -> dict[str, Expected]:
    """Return the expected accuracy of `precisions` (best first), given the latest exports' accuracies in `rated`."""
    means = {name: fmean(values) for name, values in rated.items() if values}
    known = [means[str(precision)] - prior(precision) for precision in precisions if str(precision) in means]
    offset = fmean(known) if known else 0.0
    found: dict[str, Expected] = {}
    least = -1.0
    for precision in reversed(precisions):
        name = str(precision)
        value = means.get(name, prior(precision) + offset)
        least = max(value, least + UNIT)
        found[name] = Expected(least, "rated" if name in means else "prior")
    return found


def beaten(rated: Mapping[str, Sequence[float]]) -> dict[str, set[str]]:
    """Return the precisions that have measured a lower accuracy than each of the `rated` ones."""
    means = {name: fmean(values) for name, values in rated.items() if values}
    return {name: {other for other in means if means[other] < mean} for name, mean in means.items()}
