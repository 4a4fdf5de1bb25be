"""Everything that scales and shifts channels: BatchNorm, GroupNorm, stored moments, biases and standardized weights.

With μ and σ² averaged over some of the values, r = 1/√(σ² + ε), c = x − μ, and g the gradient of y:

    y = γ·r·c + β        ∂L/∂γ = Σ g·r·c        ∂L/∂β = Σ g        ∂L/∂x = r·(γ·g − mean(γ·g) − c·r²·mean(γ·g·c))

If μ and σ² are constants, only the first term of ∂L/∂x remains. The kernels return sums for each picture and channel.
"""

from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from bitfleet.edge.training.engine import _kernels
from bitfleet.edge.training.engine.workspace import Float64, Workspace
from bitfleet.protocol.model.precision import Float32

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
