"""Finds the activation step with the least squared error on real pictures.

Y. Bhalgat et al., "LSQ+: Improving low-bit quantization through learnable offsets and better initialization", CVPR
Workshops 2020, arXiv 2004.09576, section 3.3: s = argmin ‖v̂(s) − v‖². The search covers fractions of the step that
just avoids clipping, and every zero point if there is an offset. A group uses the largest step that any member needs.
"""

from typing import Final

import numpy as np

from bitfleet.protocol.model.precision import MIN_STEP, Float32, activation_range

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
