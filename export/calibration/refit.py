"""Fit a network with weights of one to three bits to a teacher, layer by layer.

At so few bits, rounding each layer by itself loses the features, because the errors add up. Here both networks run side
by side. Each convolution gets the weights that best give the *teacher's* outputs from the *student's* inputs
(`rounding`), so it makes up for the layers before it. The second one of a block does so for its shortcut too.

Shapes: N pictures, H rows, W columns, C channels, O output channels, X inputs of one output, P windows. Activations
are [N, H, W, C], in which windows are fastest to copy.
"""

from collections.abc import Sequence
from math import prod
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view

from bitfleet.common.progress import Progress, ignore
from bitfleet.export import blas
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.calibration.rounding import fitted_levels
from bitfleet.export.calibration.walk import parts
from bitfleet.export.graph import codings_of
from bitfleet.export.reference import Values
from bitfleet.protocol.model.architecture import (
    INPUT,
    INPUT_STEP,
    NORM_EPSILON,
    Architecture,
    Kind,
    Layer,
    Norm,
    Role,
    Tensors,
)
from bitfleet.protocol.model.precision import Float32, Precision
from bitfleet.protocol.model.weights import coded_weight

HELD_VALUES: Final = 192 * 64 * 24 * 24
"""The limit on one layer's input over all pictures, 28 MB. Larger pictures have more windows, so fewer are needed."""
WINDOWS: Final = 12_000
"""The windows sampled for a layer. The early layers have many more, and few weights."""
MEAN_WEIGHT: Final = 0.02
"""The size of the stored weights, as in a trained ResNet18. The normalisation makes up for any other."""
LEAST_GAIN: Final = 1e-6
_FITTED: Final = frozenset({Kind.CONV, Kind.MAXPOOL, Kind.RECODE, Kind.ADD})


def can_refit(network: Architecture) -> bool:
    """Whether a network is like a ResNet18: plain convolutions with batch normalisation, and one linear layer."""
    *body, _ = network.layers
    is_plain = all(layer.groups == 1 and layer.kind not in {Kind.PRELU, Kind.LINEAR} for layer in body)
    is_residual = any(layer.kind is Kind.ADD for layer in body)
    return is_plain and is_residual and network.norm is Norm.BATCH and not network.nested


def most_pictures(network: Architecture) -> int:
    """Return the number of pictures whose activations fit in memory."""
    return max(1, HELD_VALUES // max(prod(layer.in_shape) for layer in network.layers if layer.kind is Kind.CONV))


class Network:
    """A network at one precision, with the activations that later layers still need."""

    def __init__(self, architecture: Architecture, precision: Precision, tensors: Tensors) -> None:
        self.architecture = architecture
        self.precision = precision
        self.tensors = dict(tensors)
        self.values: dict[str, Values] = {}
        self._codings = {} if precision.is_float else codings_of(architecture.at(precision), precision, tensors)

    def folded(self, layer: Layer) -> tuple[Float32, Float32]:
        """Return a convolution's weight, float32[X, O], and bias, with its normalisation folded in."""
        gamma_O, beta_O, mean_O, variance_O = (
            self.tensors[f"{layer.name}.{role}"] for role in (Role.GAMMA, Role.BETA, Role.MEAN, Role.VARIANCE)
        )
        gain_O = gamma_O / np.sqrt(variance_O + np.float32(NORM_EPSILON))
        return self.weight(layer) * gain_O, beta_O - mean_O * gain_O

    def weight(self, layer: Layer) -> Float32:
        """Return the weight that a convolution computes with, float32[X, O]."""
        weight_OCKK = self.tensors[f"{layer.name}.{Role.WEIGHT}"]
        if not self.precision.is_float:
            coded = coded_weight(self.architecture, layer, self.precision, self.tensors)
            weight_OCKK = coded.codes_OX * coded.step_O[:, None, None, None]
        return weight_OCKK.transpose(2, 3, 1, 0).reshape(-1, len(weight_OCKK))

    def computed(self, layer: Layer) -> Values:
        """Return a layer's values, before any ReLU."""
        x = self.values[layer.inputs[0]]
        match layer.kind:
            case Kind.CONV:
                weight_XO, bias_O = self.folded(layer)
                y = _sums(layer, x, weight_XO)
                y += bias_O
            case Kind.MAXPOOL:
                y = _windows(layer, x).max(axis=(3, 4))
            case Kind.ADD:
                y = x + self.values[layer.inputs[1]]
            case _:
                y = x.copy()
        return y

    def store(self, layer: Layer, y: Values) -> None:
        """Turn a layer's values into its output, in place."""
        if coding := self._codings.get(layer.name):
            y /= coding.step
            np.clip(np.rint(y, out=y), coding.low - coding.zero, coding.high - coding.zero, out=y)
            y *= coding.step
        elif layer.relu:
            np.clip(y, 0, layer.ceiling, out=y)
        self.values[layer.name] = y

    def keep_inputs(self, later: Sequence[Layer]) -> None:
        needed = {name for layer in later for name in layer.inputs}
        self.values = {name: x for name, x in self.values.items() if name in needed}


def refit(student: Network, teacher: Network, pictures_NCHW: UInt8, progress: Progress = ignore) -> None:
    """Replace the student's weights and normalisations. It keeps its activation steps, its stem and its last layers."""
    stem, body = _stem_and_body(student.architecture.at(student.precision))
    with blas.one_thread():
        first = np.concatenate([_stem_output(teacher, stem, part) for part in parts(stem[0], pictures_NCHW)])
        teacher.store(stem[-1], first.copy())
        student.store(stem[-1], first)
        del first
        for done, layer in enumerate(body, 1):
            _advance(student, teacher, layer, body[done:])
            progress(done, len(body))


def _stem_and_body(rows: Architecture) -> tuple[list[Layer], list[Layer]]:
    """Split the layers. A shortcut moves before the convolution that it is added to."""
    layers = [each for each in rows.layers if each.kind in _FITTED and (each.norm or each.kind is not Kind.CONV)]
    for at, layer in enumerate(layers):
        if layer.kind is Kind.ADD and layer.inputs[1] == layers[at - 1].name:
            layers.insert(at - 2, layers.pop(at - 1))
    length = 2 if layers[1].kind is Kind.MAXPOOL else 1
    return layers[:length], layers[length:]


def _stem_output(network: Network, stem: Sequence[Layer], pictures_NCHW: UInt8) -> Values:
    centred = pictures_NCHW.transpose(0, 2, 3, 1).astype(np.float32, order="C") - np.float32(network.architecture.zero)
    network.values[INPUT] = centred * np.float32(INPUT_STEP)
    for layer in stem:
        network.store(layer, network.computed(layer))
    return network.values[stem[-1].name]


def _advance(student: Network, teacher: Network, layer: Layer, later: Sequence[Layer]) -> None:
    taught = teacher.computed(layer)
    teacher.keep_inputs(later)
    if layer.kind is Kind.CONV:
        target = taught
        if later[0].kind is Kind.ADD:
            shortcut = later[0].inputs[1]
            target = taught + teacher.values[shortcut] - student.values[shortcut]
        _fit_weight(student, layer, target, teacher.folded(layer)[0])
        student.store(layer, _fit_normalisation(student, layer, target))
    else:
        student.store(layer, student.computed(layer))
    teacher.store(layer, taught)
    student.keep_inputs(later)


def _fit_weight(student: Network, layer: Layer, target: Values, prior_XO: Float32) -> None:
    bits = student.precision.bits_of(pinned=layer.pinned)
    levels_OX = fitted_levels(*_products(layer, student.values[layer.inputs[0]], target), prior_XO, bits)
    step_O = np.float32(MEAN_WEIGHT) / np.maximum(np.abs(levels_OX).mean(axis=1), 1)
    weight_OKKC = (levels_OX * step_O[:, None]).reshape(len(step_O), layer.kernel, layer.kernel, -1)
    student.tensors[f"{layer.name}.{Role.WEIGHT}"] = np.ascontiguousarray(weight_OKKC.transpose(0, 3, 1, 2))
    if bits > 1:
        student.tensors[f"{layer.name}.{Role.WEIGHT_LOG_STEP}"] = np.log(step_O)


def _products(layer: Layer, x: Values, target: Values) -> tuple[Float32, Float32]:
    """Return X·Xᵀ and X·yᵀ for a centred sample of the windows."""
    drawn = np.sort(np.random.default_rng(0).permutation(prod(target.shape[:3]))[:WINDOWS])
    places = np.unravel_index(drawn, target.shape[:3])
    inputs_PX = _windows(layer, x)[places].reshape(len(drawn), -1)
    inputs_PX -= inputs_PX.mean(axis=0, dtype=np.float64).astype(np.float32)
    targets_PO = target[places]
    return inputs_PX.T @ inputs_PX, inputs_PX.T @ (targets_PO - targets_PO.mean(axis=0))


def _fit_normalisation(student: Network, layer: Layer, target: Values) -> Values:
    """Give a convolution's values the means and deviations of the target, and return them."""
    y = _sums(layer, student.values[layer.inputs[0]], student.weight(layer))
    mean_O, variance_O = _moments(y)
    beta_O, wanted_variance_O = _moments(target)
    gamma_O = np.maximum(np.sqrt(wanted_variance_O), np.float32(LEAST_GAIN))
    found = {Role.MEAN: mean_O, Role.VARIANCE: variance_O, Role.GAMMA: gamma_O, Role.BETA: beta_O}
    student.tensors |= {f"{layer.name}.{role}": values for role, values in found.items()}
    y -= mean_O
    y *= gamma_O / np.sqrt(variance_O + np.float32(NORM_EPSILON))
    y += beta_O
    return y


def _moments(y: Values) -> tuple[Float32, Float32]:
    mean_O = y.mean(axis=(0, 1, 2), dtype=np.float64).astype(np.float32)
    return mean_O, np.mean([np.square(y_HWO - mean_O).mean(axis=(0, 1)) for y_HWO in y], axis=0)


def _sums(layer: Layer, x: Values, weight_XO: Float32) -> Values:
    outputs, height, width = layer.out_shape
    sums = np.empty((len(x), height, width, outputs), np.float32)
    for part, out in zip(parts(layer, x), parts(layer, sums), strict=True):
        np.matmul(_windows(layer, part).reshape(-1, len(weight_XO)), weight_XO, out=out.reshape(-1, outputs))
    return sums


def _windows(layer: Layer, x: Values) -> Values:
    """A view of each output pixel's inputs, [N, H, W, K, K, C]."""
    edge = (layer.padding, layer.padding)
    every = sliding_window_view(np.pad(x, ((0, 0), edge, edge, (0, 0))), (layer.kernel, layer.kernel), axis=(1, 2))
    return every[:, :: layer.stride, :: layer.stride].transpose(0, 1, 2, 4, 5, 3)
