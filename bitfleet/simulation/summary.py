"""What a system has achieved and cost in all, at one precision, and the names of the baselines."""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from math import hypot, sqrt
from statistics import fmean, stdev
from typing import ClassVar, Final, TypedDict

from pydantic import ConfigDict

from bitfleet.aggregator.api.round_results import RoundResult
from bitfleet.protocol.costs.energy import MJ_PER_J

Z_95: Final = 1.96
ALONE: Final = "each client alone"
TOGETHER: Final = "all data in one place"
PLAIN: Final = "plain averaging"
DEFAULT: Final = "default"


@dataclass(frozen=True)
class SystemResult:
    """A system at one precision, as means over the seeds. Energy is modelled; traffic is the sum of all its rounds.

    Attributes:
        accuracy_range: the lowest and the highest of the seeds.
        accuracy_before: that of the untrained network, or of the linear classifier before fine-tuning.
        accuracy_interval: a 95 % confidence interval, which covers the choice of test pictures and of seeds.
    """

    system: str
    precision: str
    accuracy: float
    accuracy_range: tuple[float, float]
    bits_up: float
    up_bytes: float
    down_bytes: float
    radio_j: float
    model_bytes: int
    inference_mj: float
    why_untrained: str = ""
    accuracy_before: float | None = None
    accuracy_interval: tuple[float, float] = (0.0, 1.0)


@dataclass(frozen=True)
class ClientResult:
    """A client's final accuracy in one run.

    Attributes:
        pictures: its training pictures.
        test_pictures: its own. With 0, `accuracy` is that of the shared ones, weighted by the client's mix of classes.
        accuracy: that of the common model. None if nothing could be tested.
        own_accuracy: that of the classifier that the client adapts and runs. None from scratch, and for baselines.
    """

    system: str
    precision: str
    seed: int
    client: str
    pictures: int
    test_pictures: int
    accuracy: float | None
    own_accuracy: float | None = None


@dataclass(frozen=True)
class FleetResult:
    """A finished fleet. `files` has the ONNX file of each rung, and `own_accuracy` a value for each device."""

    __pydantic_config__: ClassVar = ConfigDict(ser_json_bytes="base64", val_json_bytes="base64")

    rounds: list[RoundResult]
    summary: list[SystemResult]
    files: dict[str, bytes]
    own_accuracy: dict[str, list[float | None]] = field(default_factory=dict)


class Totals(TypedDict):
    """What a whole run has sent and received, and the energy of that."""

    bits_up: float
    up_bytes: float
    down_bytes: float
    radio_j: float


def totals_of(rounds: Sequence[RoundResult]) -> Totals:
    return Totals(
        bits_up=fmean([each.bits_up for each in rounds if each.bits_up is not None] or [0]),
        up_bytes=sum(each.up_bytes for each in rounds),
        down_bytes=sum(each.down_bytes or 0 for each in rounds),
        radio_j=sum(each.modelled_radio_mj or 0 for each in rounds) / MJ_PER_J,
    )


def mean_of(seeds: Sequence[SystemResult], test_pictures: int) -> SystemResult:
    accuracies = [row.accuracy for row in seeds]
    before = [row.accuracy_before for row in seeds if row.accuracy_before is not None]
    return replace(
        seeds[0],
        accuracy=fmean(accuracies),
        accuracy_range=(min(accuracies), max(accuracies)),
        accuracy_before=fmean(before) if before else None,
        accuracy_interval=interval_of(accuracies, test_pictures),
        bits_up=fmean(row.bits_up for row in seeds),
        up_bytes=fmean(row.up_bytes for row in seeds),
        down_bytes=fmean(row.down_bytes for row in seeds),
        radio_j=fmean(row.radio_j for row in seeds),
        why_untrained=max(row.why_untrained for row in seeds),
    )


def interval_of(accuracies: Sequence[float], test_pictures: int) -> tuple[float, float]:
    """Combine Wilson's interval for the test pictures with Student's for the seeds, as independent errors."""
    mean = fmean(accuracies)
    weight = Z_95**2 / test_pictures
    centre = (mean + weight / 2) / (1 + weight)
    half = sqrt(weight * mean * (1 - mean) + weight**2 / 4) / (1 + weight)
    of_seeds = 0.0
    if (seeds := len(accuracies)) > 1:
        from scipy.special import stdtrit  # noqa: PLC0415 (workers import this file too)

        of_seeds = float(stdtrit(seeds - 1, 0.975)) * stdev(accuracies) / sqrt(seeds)
    low = mean - hypot(mean - (centre - half), of_seeds)
    high = mean + hypot(centre + half - mean, of_seeds)
    return max(low, 0.0), min(high, 1.0)
