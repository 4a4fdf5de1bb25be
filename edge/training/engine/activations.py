"""The quantizers of activations, and the gradients of their steps and offsets.

`edge.training.reference.quantizers` has the mathematics.
"""

from dataclasses import dataclass
from math import inf, prod, sqrt
from typing import Self

import numpy as np

from bitfleet.edge.training.engine.model import Profile
from bitfleet.edge.training.engine.weights import Gradients
from bitfleet.edge.training.engine.workspace import Float64, Values
from bitfleet.edge.training.hyperparameters import ROOT_EPSILON
from bitfleet.protocol.model.architecture import Architecture, Kind, Layer, Role
from bitfleet.protocol.model.feature_layers import cell_weights
from bitfleet.protocol.model.precision import Float32, UInt8, activation_range, step_of


@dataclass(frozen=True, slots=True)
class Quantizer:
    """A layer's range of codes during one pass. Float activations have no step, and are only clipped."""

    low: float
    high: float = inf
    step: float = 1.0
    step_name: str = ""
    offset_name: str = ""

    @classmethod
    def of(cls, profile: Profile, layer: Layer) -> Self:
        step_name = profile.name(layer.scale, Role.ACTIVATION_LOG_STEP)
        if not step_name:
            return cls(0 if layer.relu else -inf, layer.ceiling)
        bits = profile.architecture.activation_bits(layer.scale, profile.precision)
        step = step_of(profile.model.values[step_name])[0]
        if layer.kind is not Kind.RECODE or not layer.signed:
            low, high = activation_range(bits, signed=layer.signed)
            return cls(low, layer.highest_code(step, high) if step else high, float(step), step_name)
        offset_name = profile.name(layer.name, Role.ACTIVATION_OFFSET)
        top = (1 << bits) - 1
        zero = int(np.nan_to_num(np.rint(-profile.model.values[offset_name][0] / step)).clip(0, top))
        return cls(-zero, top - zero, float(step), step_name, offset_name)

    def values(self, out: Float32 | UInt8) -> Values:
        """Describe what `_kernels.activate` has written with this quantizer."""
        return Values(out, self.step, -int(self.low), -int(self.low)) if self.step_name else Values(out)

    def gradients(self, layer: Layer, totals_N3: Float64) -> Gradients:
        """Yield the gradients of the step and the offset, given the totals of `_kernels.pass_back`."""
        if not self.step_name:
            return
        rounding, ends, clipped = totals_N3.sum(0).tolist()
        above = (clipped + ends) / 2
        below = (clipped - ends) / 2
        low, high = (0, self.high - self.low) if self.offset_name else (self.low, self.high)
        scale = 1 / sqrt(prod(layer.out_shape) * max(high, 1))
        yield self.step_name, np.array([self.step * (above * high + below * low - rounding) * scale])
        yield self.offset_name, np.array([clipped * scale])


class Signs:
    """Signed activations of one bit: ±step around a threshold per channel."""

    def __init__(self, profile: Profile, layer: Layer) -> None:
        self.step_name = profile.name(layer.scale, Role.ACTIVATION_LOG_STEP)
        self._threshold_name = profile.name(layer.name, Role.ACTIVATION_OFFSET)
        self._step = step_of(profile.model.values[self.step_name])[0]
        self._threshold_C = profile.model.values[self._threshold_name]

    def take(self, x: Values, out: UInt8) -> Values:
        """Write the codes 0 and 2 around the zero 1. Convolutions pad them with −step, as binary kernels do."""
        np.greater_equal(x.real(), self._threshold_C, out=out.view(np.bool_))
        out += out
        return Values(out, float(self._step), zero=1, border=0)

    def pass_back(self, x: Values, gradient: Float32) -> Gradients:
        """Turn the gradient of the signs into that of x, in place."""
        _, pixels, channels = gradient.shape
        distance = x.real()
        distance -= self._threshold_C
        along_levels = np.where(distance >= 0, gradient, -gradient).sum(dtype=np.float64)
        np.abs(distance, out=distance)
        distance *= -2 / self._step
        distance += 2
        gradient *= np.maximum(distance, 0, out=distance)
        yield self.step_name, np.array([along_levels * self._step / sqrt(pixels * channels)])
        yield self._threshold_name, gradient.sum((0, 1), dtype=np.float64) / -sqrt(pixels)


class Features:
    """A `FEATURES` layer. `joined` is its output before the ReLU, float32[N, 1, I]."""

    def __init__(self, rows: Architecture, layer: Layer, what: Values, where: Values) -> None:
        self._weights_PG = cell_weights(rows.by_name[layer.inputs[1]].out_shape)
        self._pixels = what.array.shape[1]
        self._means_N1C = what.real().mean(1, keepdims=True)
        grid_NCG = where.real().swapaxes(1, 2) @ self._weights_PG
        self.joined = np.concatenate([np.sqrt(self._means_N1C), grid_NCG.reshape(len(grid_NCG), 1, -1)], axis=2)

    def pass_back(self, gradient: Float32) -> tuple[Float32, Float32]:
        """Return the gradients of both inputs, given that of `joined`."""
        of_roots, of_grid = np.split(gradient, [self._means_N1C.shape[2]], axis=2)
        of_pixel = of_roots / (2 * self._pixels * np.sqrt(self._means_N1C + ROOT_EPSILON))
        of_cells_NGC = of_grid.reshape(len(gradient), -1, self._weights_PG.shape[1]).swapaxes(1, 2)
        return of_pixel.repeat(self._pixels, axis=1), self._weights_PG @ of_cells_NGC


def prelu(profile: Profile, layer: Layer, x: Values) -> Float32:
    """Return max(v, 0) + slope·min(v, 0) + shift_out, with v = x − shift_in."""
    v = x.real()
    v -= profile.value(layer.name, Role.SHIFT_IN)
    negative = np.minimum(v, 0)
    v -= negative
    negative *= profile.value(layer.name, Role.SLOPE)
    v += negative
    v += profile.value(layer.name, Role.SHIFT_OUT)
    return v


def prelu_back(profile: Profile, layer: Layer, x: Values, gradient: Float32) -> Gradients:
    """Turn the gradient of `prelu` into that of x, in place."""
    v = x.real()
    v -= profile.value(layer.name, Role.SHIFT_IN)
    is_negative = v <= 0
    np.minimum(v, 0, out=v)
    v *= gradient
    yield profile.name(layer.name, Role.SLOPE), v.sum((0, 1), dtype=np.float64)
    yield profile.name(layer.name, Role.SHIFT_OUT), gradient.sum((0, 1), dtype=np.float64)
    np.multiply(is_negative, profile.value(layer.name, Role.SLOPE) - 1, out=v)
    v += 1
    gradient *= v
    yield profile.name(layer.name, Role.SHIFT_IN), -gradient.sum((0, 1), dtype=np.float64)
