"""A layer's weight and normalisation as the network computes with them, and their gradients."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from math import sqrt

import numpy as np

from bitfleet.edge.training.engine import _kernels
from bitfleet.edge.training.engine.model import PANEL, Profile, padded
from bitfleet.edge.training.engine.workspace import Epilogue, Float64, Values, Window, Workspace
from bitfleet.edge.training.grids import Grid
from bitfleet.protocol.model.architecture import Layer, Role
from bitfleet.protocol.model.precision import MIN_STEP, Float32, max_code, step_of
from bitfleet.protocol.model.weights import STANDARD_EPSILON

# --- Normalisation ---
# Everything that scales and shifts channels: BatchNorm, GroupNorm, stored moments, biases and standardized weights.
#
# With μ and σ² averaged over some of the values, r = 1/√(σ² + ε), c = x − μ, and g the gradient of y:
#
#     y = γ·r·c + β        ∂L/∂γ = Σ g·r·c        ∂L/∂β = Σ g        ∂L/∂x = r·(γ·g − mean(γ·g) − c·r²·mean(γ·g·c))
#
# If μ and σ² are constants, only the first term of ∂L/∂x remains. The kernels return sums for each picture and channel.

Average = Callable[[Float64], Float64]
"""Averages numbers [pictures, channels] over those that share their statistics. The result may have one row."""


def over_batch(x_NC: Float64) -> Float64:
    return np.add.reduce(x_NC, 0, keepdims=True) / len(x_NC)


def over_groups(groups: int) -> Average:
    def average(x_NC: Float64) -> Float64:
        return x_NC.reshape(len(x_NC), groups, -1).mean(2).repeat(x_NC.shape[1] // groups, 1)

    return average


def sums_of(space: Workspace, x: Float32) -> Float64:
    """Return Σx and Σx² of each picture and channel, float64[pictures, 2, channels]."""
    sums_N2C = np.empty((len(x), 2, x.shape[-1]))
    _kernels.moments(space.room, x.shape, x, sums_N2C)
    return sums_N2C


@dataclass(frozen=True, slots=True)
class Scaling:
    """y = gamma·inverse·(x − centre) + beta. `average` is None if the centre and the inverse do not depend on x."""

    centre: Float64
    inverse: Float64
    gamma: Float32 | float
    beta: Float32 | float
    average: Average | None = None

    @staticmethod
    def measured(
        means_N2C: Float64, average: Average, epsilon: float, gamma: Float32 | float, beta: Float32 | float
    ) -> "Scaling":
        """Normalise by the values' own statistics, given the means of x and x² for each picture and channel."""
        centre = average(means_N2C[:, 0])
        variance = np.maximum(average(means_N2C[:, 1]) - centre * centre, 0)
        return Scaling(centre, 1 / np.sqrt(variance + epsilon), gamma, beta, average)

    def gain_and_offset(self) -> tuple[Float32, Float32]:
        gain = self.gamma * self.inverse
        return gain.astype(np.float32), (self.beta - self.centre * gain).astype(np.float32)

    def parameter_gradients(self, sums_N2C: Float64) -> tuple[Float64, Float64]:
        """Return the gradients of gamma and beta, given the sums of `_kernels.pass_back`."""
        return (sums_N2C[:, 1] * self.inverse).sum(0), sums_N2C[:, 0].sum(0)

    def pass_back(self, space: Workspace, gradient: Float32, x: Float32, sums_N2C: Float64) -> None:
        """Turn the gradient of y into that of x, in place."""
        extent = x.shape
        gain = (self.gamma * self.inverse).astype(np.float32)
        if self.average is None:
            space.scale(gradient, gain, np.zeros_like(gain), gradient)
            return
        factor = self.inverse / -extent[1]
        offset = factor * self.average(self.gamma * sums_N2C[:, 0])
        slope = factor * self.inverse**2 * self.average(self.gamma * sums_N2C[:, 1])
        _kernels.mix(
            space.room, extent, gradient, x, self.centre.astype("f4"), gain, slope.astype("f4"), offset.astype("f4")
        )


# --- Weights ---
# `reference.quantizers` has the mathematics. Quantized weights are not kept: the backward pass rounds again.

Gradients = Iterator[tuple[str, Float32 | Float64]]
"""Gradients by the name of their tensor."""


class Weight:
    """The weight of a layer during one pass.

    Attributes:
        unit_O: the real value of one code, or None if the weight is not quantized.
    """

    def __init__(self, profile: Profile, layer: Layer, space: Workspace) -> None:
        self._space = space
        self._outputs = layer.out_shape[0]
        values = profile.model.values
        self.name = profile.name(layer.name, Role.WEIGHT)
        self._raw_PXL = values[self.name]
        self._trained_PXL = profile.model.trained_part(self.name)
        self._standard = self._standardization() if profile.architecture.standardizes(layer) else None
        self.bits = profile.precision.bits_of(pinned=layer.pinned)
        self.unit_O: Float32 | None = None
        if self.bits > 16:
            return
        nested = profile.architecture.nested
        grid = Grid.nested(self.bits) if nested else Grid.own(self.bits)
        self._grid = (grid.form, grid.limit, grid.reach, grid.unit, grid.share, grid.lowest)
        self._step_name = profile.name(layer.name, Role.CODE_LOG_STEP if nested else Role.WEIGHT_LOG_STEP)
        self._scale_name = profile.name(layer.name, Role.WIDTH_LOG_SCALE)
        self._step_O = step_of(values[self._step_name]) if self._step_name else self._binary_step()
        self._scale_O = step_of(values[self._scale_name]) if self._scale_name else np.ones_like(self._step_O)
        self.unit_O = self._scale_O * self._step_O * np.float32(grid.unit)

    def convolve(self, window: Window, x: Values, out: Float32, epilogue: Epilogue | None = None) -> None:
        """Write the layer's sums of products. Codes are multiplied as integers, where the processor is good at it."""
        if self.unit_O is not None and _kernels.has_fast_bytes():
            self.sum_codes(window, x, self.unit_O, out, epilogue)
        else:
            _kernels.convolve(self._space.room, window, x, self.levels(), out, epilogue)

    def sum_codes(
        self, window: Window, x: Values, unit_O: Float32, out: Float32, epilogue: Epilogue | None = None
    ) -> None:
        """Convolve with the weight's codes times `unit_O`, in integers if the kernel for them takes the layer."""
        room = self._space.room
        is_depthwise = window[-1]
        if is_depthwise or self.bits > 8 or x.array.itemsize > 1 or self._raw_PXL.shape[1] > _kernels.LARGEST_WINDOW:
            _kernels.convolve(room, window, x, self._codes_times(unit_O), out, epilogue)
        else:
            step_O = padded(self._step_O)
            factor_O = padded(unit_O * np.float32(x.step))
            _kernels.convolve_codes(
                room, window, x, self._latent(), step_O, factor_O, self._grid, self.scratch(), out, epilogue
            )

    def levels(self) -> Float32:
        """Return the weight as floats. It may be in scratch memory, which the next layer reuses."""
        return self._latent() if self.unit_O is None else self._codes_times(self.unit_O)

    def scratch(self) -> Float32:
        """Return the memory of the levels."""
        return self._space.like(self._raw_PXL, "levels")

    def gradient_memory(self) -> Float32:
        """Return the memory for the gradient of the levels that train. It is that of the levels, once they are used."""
        return self._space.like(self._trained_PXL, "levels")

    def magnitudes(self) -> Float64:
        """Return Σ|w| and max|w| of each output's latents, float64[2, O]."""
        sums_2O = np.empty((2, len(self._raw_PXL) * PANEL))
        _kernels.magnitudes(self._space.room, self._latent(), sums_2O)
        return sums_2O[:, : self._outputs]

    def range(self) -> float:
        """Return how far the levels of a typical output reach from 0."""
        if self.unit_O is None:
            return float(np.median(self.magnitudes()[1]))
        return float(np.median(self.unit_O)) * (max_code(self.bits) + 1)

    def pass_back(self, gradient_PXL: Float32) -> Gradients:
        """Turn the gradient of the levels into that of the latents, in place. Yield it after those of the steps."""
        room = self._space.room
        raw_PXL = self._raw_PXL
        if self.unit_O is not None:
            sums_2O = np.empty((2, len(raw_PXL) * PANEL))
            step_O = padded(self._step_O)
            latent_PXL = np.ascontiguousarray(self._trained_PXL) if self._standard is None else self._latent()
            _kernels.pass_weights(room, latent_PXL, step_O, padded(self._scale_O), self._grid, gradient_PXL, sums_2O)
            along_code_O, along_error_O = sums_2O[:, : self._outputs] / sqrt(raw_PXL.shape[1] * max_code(self.bits))
            yield self._step_name, along_error_O * self._scale_O * self._step_O
            yield self._scale_name, along_code_O * self.unit_O
        if self._standard is not None:
            sums_P2L = np.empty((len(raw_PXL), 2, PANEL))
            unused = np.empty((len(raw_PXL), 3))
            centre_PL = self._standard.centre.astype(np.float32)
            extent = raw_PXL.shape
            _kernels.pass_back(
                room, extent, gradient_PXL, None, None, raw_PXL, centre_PL, gradient_PXL, sums_P2L, unused
            )
            self._standard.pass_back(self._space, gradient_PXL, raw_PXL, sums_P2L)
        yield self.name, gradient_PXL

    def _codes_times(self, unit_O: Float32) -> Float32:
        levels_PXL = self.scratch()
        step_O = padded(self._step_O)
        _kernels.round_weights(self._space.room, self._latent(), step_O, padded(unit_O), self._grid, levels_PXL)
        return levels_PXL

    def _standardization(self) -> Scaling:
        """A filter of norm 1 has the deviation 1/√size. To the kernels, each panel is a picture of 16 channels."""
        size = self._raw_PXL.shape[1]
        means_P2L = sums_of(self._space, self._raw_PXL) / size
        return Scaling.measured(means_P2L, lambda own: own, STANDARD_EPSILON / size, 1 / sqrt(size), 0.0)

    def _latent(self) -> Float32:
        if self._standard is None:
            return self._raw_PXL
        latent_PXL = self._space.like(self._raw_PXL, "standardized")
        self._space.scale(self._raw_PXL, *self._standard.gain_and_offset(), latent_PXL)
        return latent_PXL

    def _binary_step(self) -> Float32:
        return np.maximum((self.magnitudes()[0] / self._raw_PXL.shape[1]).astype(np.float32), MIN_STEP)
