"""What the training methods add to a plain step. `reference.methods` has their papers."""

from math import prod

import numpy as np

from bitfleet.edge.training.engine.model import PANEL, Model, Profile
from bitfleet.edge.training.engine.network import Watch
from bitfleet.edge.training.engine.optimizer import Penalty, power_sums
from bitfleet.edge.training.engine.weights import Weight
from bitfleet.edge.training.engine.workspace import Workspace
from bitfleet.edge.training.grids import best_step, best_step_and_zero
from bitfleet.edge.training.hyperparameters import AVERAGING, STRENGTH, UNIFORM_KURTOSIS
from bitfleet.protocol.model.architecture import Kind, Layer, Role
from bitfleet.protocol.model.precision import MIN_STEP, Float32, activation_range, max_code


def step_search(profile: Profile) -> Watch:
    """Set each group's step to the largest that any of its layers needs, as `reference.trainer.StepSearch` does."""
    seen: set[str] = set()

    def search(layer: Layer, x: Float32) -> None:
        bits = profile.architecture.activation_bits(layer.scale, profile.precision)
        if layer.kind is not Kind.RECODE or not layer.signed:
            step = best_step(x.clip(max=layer.ceiling, out=x).swapaxes(1, 2), bits, signed=layer.signed)
        elif bits == 1:
            step = max(float(np.abs(x - profile.value(layer.name, Role.ACTIVATION_OFFSET)).mean()), float(MIN_STEP))
        else:
            step, zero = best_step_and_zero(x.swapaxes(1, 2), bits)
            profile.value(layer.name, Role.ACTIVATION_OFFSET)[:] = -zero * step
        log_step = profile.value(layer.scale, Role.ACTIVATION_LOG_STEP)
        log_step[:] = np.maximum(log_step, np.log(step)) if layer.scale in seen else np.log(step)
        seen.add(layer.scale)

    return search


def follow_extremes(profile: Profile) -> Watch:
    """`qat`: move each group's step towards the range of the batch."""

    def follow(layer: Layer, x: Float32) -> None:
        bits = profile.architecture.activation_bits(layer.scale, profile.precision)
        low, high = activation_range(bits, signed=layer.signed)
        largest = x.max().clip(max=layer.ceiling)
        reach = np.maximum(largest / max(high, 1), x.min() / low) if layer.signed else largest / high
        log_step = profile.value(layer.scale, Role.ACTIVATION_LOG_STEP)
        log_step += AVERAGING * (np.log(np.maximum(reach, MIN_STEP)) - log_step)

    return follow


def fit_weight_steps(profile: Profile, space: Workspace) -> None:
    """`qat`: end each weight's grid at its largest magnitude."""
    for layer in profile.architecture.layers:
        if profile.name(layer.name, Role.WEIGHT_LOG_STEP):
            weight = Weight(profile, layer, space)
            step_O = np.maximum(weight.magnitudes()[1] / max_code(weight.bits), MIN_STEP)
            profile.value(layer.name, Role.WEIGHT_LOG_STEP)[:] = np.log(step_O)


def kurtosis_penalty(model: Model) -> Penalty:
    """`+kure`. With c = w − mean(w) and the central moments m₂, m₃ and m₄ of n weights:

    K = m₄/m₂²        ∂K/∂w = 4·(c³ − m₃ − c·m₄/m₂)/(n·m₂²)
    """  # noqa: D415
    layers = model.architecture.layers
    shapes = {f"{row.name}.{Role.WEIGHT}": row.weight_shape for row in layers if row.weight_shape and not row.pinned}

    def add(name: str, gradient_PXL: Float32) -> None:
        if name not in shapes:
            return
        weight_PXL = model.values[name]
        count = prod(shapes[name])
        outputs = shapes[name][0]
        mean, second, third, fourth = np.array(power_sums(weight_PXL)) / count
        m2 = second - mean**2
        m3 = third - 3 * mean * second + 2 * mean**3
        m4 = fourth - 4 * mean * third + 6 * mean**2 * second - 3 * mean**4
        if m2 * m2 < np.finfo(np.float32).tiny:
            return
        factor = 2 * STRENGTH * (m4 / m2**2 - UNIFORM_KURTOSIS) / len(shapes) * 4 / (count * m2**2)
        for weight_XL, gradient_XL in zip(weight_PXL, gradient_PXL, strict=True):  # a panel stays in the cache
            centred = weight_XL - float(mean)
            gradient_XL += (centred * (centred * centred - float(m4 / m2)) - float(m3)) * float(factor)  # noqa: PLW2901
        gradient_PXL[-1, :, outputs - (len(weight_PXL) - 1) * PANEL :] = 0

    return add
