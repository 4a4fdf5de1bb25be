"""What a system has achieved and cost in all, at one precision."""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from statistics import fmean


@dataclass(frozen=True)
class SystemResult:
    """A system at one precision, as means over the seeds. Energy is modelled; traffic is that of all training."""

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


def mean_of(seeds: Sequence[SystemResult]) -> SystemResult:
    accuracies = [row.accuracy for row in seeds]
    return replace(
        seeds[0],
        accuracy=fmean(accuracies),
        accuracy_range=(min(accuracies), max(accuracies)),
        bits_up=fmean(row.bits_up for row in seeds),
        up_bytes=fmean(row.up_bytes for row in seeds),
        down_bytes=fmean(row.down_bytes for row in seeds),
        radio_j=fmean(row.radio_j for row in seeds),
        why_untrained=max(row.why_untrained for row in seeds),
    )
