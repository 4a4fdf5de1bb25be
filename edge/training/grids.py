"""The grids of weights and activations, which the engine and the PyTorch trainer share."""

from dataclasses import dataclass
from enum import IntEnum
from functools import cache
from typing import TYPE_CHECKING, Final, Self

import numpy as np

from bitfleet.protocol.model.precision import (
    MAX_WEIGHT_CODE,
    MIN_STEP,
    Float32,
    activation_range,
    is_mid_rise,
    max_code,
)

if TYPE_CHECKING:
    from torch import Tensor

# --- Integer codes of a weight from its position w/s: the grids of `protocol.model.weights` ---

BINARY_CLIP: Final = 3.0
"""A latent further out than three mean magnitudes will not change its sign soon, and would only grow."""


class Form(IntEnum):
    """How a position becomes a code; the kernels in C have the same numbers.

    TREAD: clip(⌊p⌉, −Q, Q), half to even. RISE: clip(2·⌊p/2⌋ + 1, −Q, Q). LEADING: the leading bits of the 8-bit code.
    """

    TREAD = 0
    RISE = 1
    LEADING = 2


@dataclass(frozen=True, slots=True)
class Grid:
    """Codes of one width.

    Attributes:
        form: how positions become codes.
        limit: the largest code; for LEADING, the largest 8-bit code.
        reach: the largest absolute position that passes a gradient.
        unit: the value of one code, in steps.
        share: for LEADING, the factor applied to an 8-bit code, 2^(b − 7).
        lowest: for LEADING, the lowest code, 1 − 2^b.
    """

    form: Form
    limit: int
    reach: float
    unit: float = 1.0
    share: float = 1.0
    lowest: int = 0

    @classmethod
    @cache
    def own(cls, bits: int) -> Self:
        """Return the standalone grid for 1 to 8 or 16 bits."""
        limit = max_code(bits)
        return cls(Form.RISE if is_mid_rise(bits) else Form.TREAD, limit, BINARY_CLIP if bits == 1 else limit)

    @classmethod
    @cache
    def nested(cls, bits: int) -> Self:
        """Return the grid of the leading 1 to 6 or 8 bits of 8-bit codes."""
        limit = MAX_WEIGHT_CODE
        if bits == 8:
            return cls(Form.TREAD, limit, limit)
        return cls(Form.LEADING, limit, limit, 2.0 ** (6 - bits), 2.0 ** (bits - 7), 1 - (1 << bits))

    def encode_(self, position: "Tensor") -> "Tensor":
        """`protocol.model.precision.quantize_weight` and `protocol.model.weights.leading_bits`, in place."""
        if self.form is Form.RISE:
            return position.mul_(0.5).floor_().mul_(2).add_(1).clamp_(-self.limit, self.limit)
        position.round_().clamp_(-self.limit, self.limit)
        if self.form is Form.TREAD:
            return position
        leading = position.add_(self.limit).clamp_max_(2 * self.limit - 1).mul_(self.share)
        return leading.floor_().mul_(2).add_(self.lowest)


# --- The activation step with the least squared error on real pictures ---
# Y. Bhalgat et al., "LSQ+: Improving low-bit quantization through learnable offsets and better initialization", CVPR
# Workshops 2020, arXiv 2004.09576, section 3.3: s = argmin ‖v̂(s) − v‖². The search covers fractions of the step that
# just avoids clipping, and every zero point if there is an offset. A group uses the largest step that any member needs.

_FRACTIONS: Final = tuple(0.95**k for k in range(60))
"""Down to a twentieth of the step that clips nothing: at one bit the best step is near half the largest value."""

_SAMPLE: Final = 1 << 16
"""How many values are used to compare steps. More would not change the result."""


def best_step(x_NCHW: Float32, bits: int, *, signed: bool) -> float:
    """Return the best step for these values. Unsigned codes are compared with the values after a ReLU."""
    low, high = activation_range(bits, signed=signed)
    sample = _sample(x_NCHW)
    return _search(sample if signed else np.maximum(sample, 0), _extremes(x_NCHW), low, high)[1]


def best_step_and_zero(x_NCHW: Float32, bits: int) -> tuple[float, int]:
    """Return the best step, and the code that stands for zero.

    Every zero point makes one level exactly zero, so padding and inactive channels stay exact.
    """
    top = (1 << bits) - 1
    sample = _sample(x_NCHW)
    extremes = _extremes(x_NCHW)
    candidates = [(*_search(sample, extremes, -zero, top - zero), zero) for zero in range(top + 1)]
    return min(candidates, key=lambda candidate: candidate[0])[1:]


def _extremes(x: Float32) -> tuple[float, float]:
    return float(x.min()), float(x.max())


def _search(sample: Float32, extremes: tuple[float, float], low: int, high: int) -> tuple[float, float]:
    """Return the lowest mean squared error for levels `low` to `high`, and its step."""
    smallest, largest = extremes
    reach = max(largest / high if high else 0.0, smallest / low if low else 0.0, float(MIN_STEP))
    steps = [reach * fraction for fraction in _FRACTIONS]
    with np.errstate(all="ignore"):  # a model that is not finite fails at its first step
        errors = [np.square(np.rint(sample / step).clip(low, high) * step - sample).mean() for step in steps]
    best = int(np.argmin(errors))
    return float(errors[best]), steps[best]


def _sample(x: Float32) -> Float32:
    """Return a fixed random sample. An evenly spaced one would hit the same column of every row."""
    if x.size <= _SAMPLE:
        return x.ravel()
    return x[np.unravel_index(np.random.default_rng(0).integers(0, x.size, _SAMPLE), x.shape)]
