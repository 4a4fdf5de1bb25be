"""The expected accuracy of each precision: evaluated on the fleet's exports if possible, otherwise assumed.

For weights of 8, 6, 4, 3, 2 and 1 bits with 8-bit activations, the assumed losses relative to fp32 are this project's
limits for trained precisions (preset `qrfl`). The others are guesses that preserve the order. Only differences matter:
precisions that were not evaluated keep their assumed distance from those that were.

A wider precision is never expected to be worse than a narrower one. Results that suggest otherwise are noise from too
few pictures or too little training.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from statistics import fmean
from types import MappingProxyType
from typing import Final

from bitfleet.protocol.model.precision import Precision

PRIOR_FP32: Final = 0.9
"""The baseline before any evaluation. It applies to all precisions, so it does not affect decisions."""
WEIGHT_LOSS: Final = MappingProxyType(
    {32: 0.0, 16: 0.001, 8: 0.003, 7: 0.0035, 6: 0.004, 5: 0.0045, 4: 0.005, 3: 0.007, 2: 0.012, 1: 0.02}
)
ACTIVATION_LOSS: Final = MappingProxyType({32: 0.0, 8: 0.003, 4: 0.006, 3: 0.01, 2: 0.018, 1: 0.04})
UNIT: Final = 1e-4
"""The minimum advantage of a wider precision: 0.01 points, or one in 10,000 held-out pictures."""


@dataclass(frozen=True, slots=True)
class Expected:
    """An accuracy in [0, 1], and whether it is `rated` or `prior`."""

    accuracy: float
    source: str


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
