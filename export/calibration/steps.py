"""Search for the activation steps with the least squared error.

Y. Bhalgat et al., "LSQ+: Improving low-bit quantization through learnable offsets and better initialization", CVPR
Workshops 2020, arXiv 2004.09576, section 3.3: s = argmin ‖v̂(s) − v‖². The trainer does the same in PyTorch
(`edge/training/reference/trainer.py`); a test compares them.

The layers of a scale group share one step. For a residual add, the error is measured on the stored sum, because
clipping mostly affects negative addends, which the ReLU would remove anyway.

Shapes: S activations.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.model.precision import MIN_STEP, activation_range

Values = npt.NDArray[Any]
Range = tuple[int, int]
"""The smallest and largest code."""

FRACTIONS: Final = tuple(0.95**k for k in range(60))
"""Fractions of the step that avoids all clipping, down to 1/20. At one bit, the best is near 1/2."""
SAMPLE: Final = 1 << 16
"""The number of values sampled per layer. More would change little."""
RARE: Final = 1e-3
"""This fraction of the largest values is always included. Clipping affects them, and a sample would contain few."""


@dataclass(frozen=True, slots=True)
class Activations:
    """A weighted sample of a layer's activations, used to evaluate steps.

    Attributes:
        reach: the smallest step that avoids clipping.
        codes: the range of the stored codes.
        values_S: the activations at full precision.
        addends: the inputs of an add, each with its range. For other layers, the values themselves.
        weights_S: the weight of each sample.
    """

    reach: float
    codes: Range
    values_S: Values
    addends: Sequence[tuple[Values, Range]]
    weights_S: Values

    def error(self, step: float) -> float:
        """The mean squared error with a step."""
        total_S = sum(np.clip(np.rint(addend_S / step), *codes) for addend_S, codes in self.addends)
        return float(self.weights_S @ np.square(np.clip(total_S, *self.codes) * step - self.values_S))


def activations(values: Values, codes: Range, addends: Sequence[tuple[Values, Range]] = ()) -> Activations:
    """Sample a layer's output of any shape, together with its addends if it is a sum."""
    rows = [(row.reshape(-1), own) for row, own in ((values, codes), *addends)]
    reach = max(float(MIN_STEP), *(_reach(row, own) for row, own in rows))
    chosen, weights_S = _sample([row for row, _ in rows])
    (values_S, _), *parts = ((row[chosen], own) for row, own in rows)
    return Activations(reach, codes, values_S, parts or [(values_S, codes)], weights_S)


def shared_step(rows: Iterable[Activations]) -> np.float32:
    """Find the step that minimizes the total error of these layers."""
    samples = list(rows)
    reach = max(row.reach for row in samples)
    return np.float32(
        min((reach * share for share in FRACTIONS), key=lambda step: sum(row.error(step) for row in samples))
    )


def best_step(values: Values, bits: int, *, signed: bool) -> np.float32:
    """The step of least error for activations of any shape."""
    return shared_step([activations(values, activation_range(bits, signed=signed))])


def _reach(values: Values, codes: Range) -> float:
    low, high = codes
    return max(float(values.max()) / high if high else 0.0, float(values.min()) / low if low else 0.0)


def _sample(rows: Sequence[Values]) -> tuple[Values, Values]:
    """Return the indices and weights of all large values and of a sample of the rest.

    The sample is drawn at random from a fixed seed, because evenly spaced values could all come from one column.
    """
    size = rows[0].size
    if size <= SAMPLE:
        return np.arange(size), np.full(size, 1 / size)
    drawn = np.random.default_rng(0).integers(0, size, SAMPLE)
    limits = [np.quantile(np.abs(row[drawn]), 1 - RARE) for row in rows]
    is_large = np.zeros(size, bool)
    for row, limit in zip(rows, limits, strict=True):
        is_large |= (row > limit) | (row < -limit)
    large = np.flatnonzero(is_large)
    others = drawn[~is_large[drawn]]
    weights = np.full(len(large) + len(others), 1 / size)
    weights[len(large) :] *= (size - len(large)) / len(others)
    return np.concatenate([large, others]), weights
