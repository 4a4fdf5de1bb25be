"""A simple, slow NumPy implementation of the network, against which exported models are checked.

The float reference computes in float64, so exported models match it only within a tolerance. The integer reference is a
bit-exact implementation of `export.arithmetic`.

Sums of products are taken in floating point only where all partial sums are integers that the type represents, below
2^24 in float32 and 2^53 in float64. Only GroupNorm uses inexact float64 arithmetic (`export.passes.pieces` says why
that is safe).
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import reduce
from math import sqrt
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
from numpy.lib.stride_tricks import sliding_window_view

from bitfleet.export import arithmetic, blas
from bitfleet.export.arithmetic import UInt8, dequantize, multiplier, pool_multiplier, requantize, store
from bitfleet.export.graph import FoldedFloat, FoldedInteger, Graph, GroupNorm, Prelu, float_numbers, integer_numbers
from bitfleet.export.passes.pieces import EXACT_IN_FLOAT32, largest_sum
from bitfleet.export.positions import resize_positions
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, NORM_EPSILON, Architecture, Kind, Layer, Tensors
from bitfleet.protocol.model.feature_layers import (
    LAYER_NORM_EPSILON,
    TRANSFORMER_BLOCKS,
    Transformer,
    cell_weights,
    cells,
)
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.precision import FP32, Float32, Precision

# --- Sliding windows and grouped sums of products ---
# Shapes: N pictures, C channels, H rows, W columns; G groups of channels; O output channels of one group; X inputs of
# one output (channels of the group times K·K); P output pixels.

Values = npt.NDArray[Any]


def maxpool(layer: Layer, x: Values) -> Values:
    """Apply max pooling. Its inputs are non-negative, so zero padding does not affect the result."""
    windows = _windows(layer, _padded(layer, x, 0))
    shifted = (windows[..., row, column] for row, column in np.ndindex(layer.kernel, layer.kernel))
    return reduce(np.maximum, shifted)  # many times as fast as `max` over two short axes


def features(what: Values, where: Values) -> Values:
    """Compute a `FEATURES` layer in floats, before its ReLU."""
    means_NCG = where.reshape(*where.shape[:2], -1) @ cell_weights(where.shape[1:])
    return np.concatenate([np.sqrt(what.mean(axis=(2, 3))), means_NCG.reshape(len(where), -1)], axis=1)


def patches(layer: Layer, x: Values, pad: int = 0) -> Values:
    """Extract the input window of each output pixel (im2col), [N, G, P, X]."""
    padded = _padded(layer, x, pad)
    if layer.kernel == 1:
        inputs_NGXP = _windows(layer, padded).reshape(len(x), layer.groups, x.shape[1] // layer.groups, -1)
        return inputs_NGXP.transpose(0, 1, 3, 2)
    # Gathering by index is twice as fast as copying the windows, which loops over only K values at a time.
    (places_CHWKK,) = _windows(layer, np.arange(padded[:1].size).reshape(padded[:1].shape))
    corners_P1 = places_CHWKK[0, :, :, 0, 0].reshape(-1, 1)
    offsets_G1X = places_CHWKK[:, 0, 0].reshape(layer.groups, 1, -1)
    return padded.reshape(len(x), -1).take(corners_P1 + offsets_G1X, axis=1, mode="wrap")


def convolved(layer: Layer, x: Values, weight_OX: Values, pad: int) -> Values:
    """Compute a convolution's sums, [N, C, H, W]. Faster than with `patches`, because it copies whole rows."""
    weight_GOX = weight_OX.reshape(layer.groups, len(weight_OX) // layer.groups, -1)
    windows = _windows(layer, _padded(layer, x, pad)).transpose(0, 1, 4, 5, 2, 3)
    inputs_NGXP = windows.reshape(len(x), layer.groups, weight_GOX.shape[2], -1)
    return (weight_GOX @ inputs_NGXP).reshape(len(x), *layer.out_shape)


def columns(layer: Layer, weight_OX: Values) -> Values:
    """A weight as [G, X, O], to be multiplied by patches."""
    return weight_OX.reshape(layer.groups, len(weight_OX) // layer.groups, -1).transpose(0, 2, 1)


def planes(layer: Layer, sums_NGPO: Values) -> Values:
    """Sums as [N, C, H, W]."""
    return sums_NGPO.transpose(0, 1, 3, 2).reshape(len(sums_NGPO), *layer.out_shape)


def per_channel(values_C: Values) -> Values:
    """[C] to [C, 1, 1]."""
    return values_C.reshape(-1, 1, 1)


def patch_elements(layer: Layer) -> int:
    """Count the values in one picture's patches."""
    if layer.kind not in {Kind.CONV, Kind.MAXPOOL}:
        return 1
    return layer.in_shape[0] * layer.kernel**2 * layer.out_shape[1] * layer.out_shape[2]


def _padded(layer: Layer, x: Values, pad: int) -> Values:
    edge = (layer.padding, layer.padding)
    return np.pad(x, ((0, 0), (0, 0), edge, edge), constant_values=pad)


def _windows(layer: Layer, padded: Values) -> Values:
    """A view of each output pixel's inputs, [N, C, H, W, K, K]."""
    every = sliding_window_view(padded, (layer.kernel, layer.kernel), axis=(2, 3))
    return every[:, :, :: layer.stride, :: layer.stride]


# --- A transformer's features, with unquantized weights ---
# Shapes: T tokens, C channels, H heads, D channels of a head.


def _transformer_features(row: Transformer, weight: Float32, picture_CHW: UInt8) -> Float32:
    """Return one picture's features, before their ReLU."""
    parameters = row.split_weight(weight)

    def linear(name: str, x_TC: Values) -> Values:
        bias_O = parameters[f"{name}.bias"]
        return x_TC @ parameters[f"{name}.weight"].reshape(len(bias_O), -1).T + bias_O

    def normalise(name: str, x_TC: Values) -> Values:
        normal_TC = (x_TC - x_TC.mean(axis=1, keepdims=True)) / np.sqrt(
            x_TC.var(axis=1, keepdims=True) + LAYER_NORM_EPSILON
        )
        return normal_TC * parameters[f"{name}.weight"] + parameters[f"{name}.bias"]

    x_TC = linear("patches", patches(row, picture_CHW[None].astype(np.float32))[0, 0])
    x_TC = np.vstack([parameters["class_token"], x_TC + resize_positions(parameters["positions"], row.grid)])
    for block in range(TRANSFORMER_BLOCKS):
        joined = linear(f"{block}.qkv", normalise(f"{block}.norm1", x_TC))
        x_TC += linear(f"{block}.projection", _attend(joined, row.heads))
        expanded = linear(f"{block}.expansion", normalise(f"{block}.norm2", x_TC))
        x_TC += linear(f"{block}.reduction", _gelu(expanded))
    x_TC = normalise("norm", x_TC)
    return np.concatenate([x_TC[0], -x_TC[0], (x_TC[1:].mean(axis=0) + INITIAL_REACH) / 2])


def _attend(joined: Values, heads: int) -> Values:
    query_HTD, key_HTD, value_HTD = joined.reshape(len(joined), 3, heads, -1).transpose(1, 2, 0, 3)
    scores_HTT = query_HTD @ key_HTD.transpose(0, 2, 1)
    shares_HTT = np.exp(scores_HTT - scores_HTT.max(axis=2, keepdims=True))
    mixed_HTD = shares_HTT @ value_HTD / shares_HTT.sum(axis=2, keepdims=True)
    return mixed_HTD.transpose(1, 0, 2).reshape(len(joined), -1)


def _gelu(x: Values) -> Values:
    """The approximation of D. Hendrycks and K. Gimpel, arXiv 1606.08415, because NumPy has no error function."""
    return x / 2 * (1 + np.tanh(sqrt(2 / np.pi) * x * (1 + 0.044715 * x * x)))


# --- The float and integer networks, which run the table one layer at a time ---

Operator = Callable[..., Values]
"""Takes a row of the table and the values of its inputs."""

_PATCH_ELEMENTS: Final = 1 << 22
"""Values of one layer's patches held at once: 32 MB in float64."""


class Network(ABC):
    """The base class of both references. `architecture` is the network as it runs at its precision."""

    def __init__(self, architecture: Architecture, operators: Mapping[Kind, Operator]) -> None:
        self.architecture = architecture
        self._operators = {Kind.MAXPOOL: maxpool, **operators}
        largest = max(patch_elements(layer) for layer in architecture.layers)
        self._pictures_at_once = max(1, _PATCH_ELEMENTS // largest)

    def logits(self, pictures_NCHW: UInt8) -> Float32:
        """Compute float32[N, classes] from uint8[N, C, H, W], on one BLAS thread."""
        size = self._pictures_at_once
        parts = (pictures_NCHW[start : start + size] for start in range(0, len(pictures_NCHW), size))
        last = self.architecture.layers[-1].name
        with blas.one_thread():
            results = [self.activations(part)[last].astype(np.float32) for part in parts]
        return np.concatenate(results) if results else np.empty((0, self.architecture.classes), np.float32)

    def activations(self, pictures_NCHW: UInt8) -> dict[str, Values]:
        """Return every layer's output by name. The last entry holds the logits."""
        values: dict[str, Values] = {INPUT: self._enter(pictures_NCHW)}
        for layer in self.architecture.layers:
            inputs = [values[name] for name in layer.inputs]
            values[layer.name] = self._operators[layer.kind](layer, *inputs)
        del values[INPUT]
        return values

    @abstractmethod
    def _enter(self, pictures_NCHW: UInt8) -> Values:
        """Convert pictures to the first layer's input."""


def prelu(learned: Prelu, x: Values) -> Values:
    v = x - per_channel(learned.shift_in_C)
    return np.where(v > 0, v, v * per_channel(learned.slope_C)) + per_channel(learned.shift_out_C)


def normalise_groups(norm: GroupNorm, values_NCHW: Values) -> Values:
    """γ·(v − μ)/√(σ² + ε) + β, each picture's own moments over groups of channels (Wu, He, arXiv 1803.08494)."""
    grouped = values_NCHW.reshape(len(values_NCHW), norm.groups, -1)
    centred = grouped - grouped.mean(axis=2, keepdims=True)
    deviation = np.sqrt((centred**2).mean(axis=2, keepdims=True) + NORM_EPSILON)
    normal = (centred / deviation).reshape(values_NCHW.shape)
    return normal * per_channel(norm.gamma_O) + per_channel(norm.beta_O)


class FloatNetwork(Network):
    """The float reference of the network that `graph` holds."""

    def __init__(self, graph: Graph[FoldedFloat]) -> None:
        operators: dict[Kind, Operator] = {  # no RECODE: at fp32 nothing is narrowed
            Kind.CONV: self._conv,
            Kind.PRELU: self._prelu,
            Kind.ADD: self._add,
            Kind.AVGPOOL: self._avgpool,
            Kind.LINEAR: self._linear,
            Kind.FEATURES: self._features,
        }
        super().__init__(graph.architecture, operators)
        self.graph = graph

    @classmethod
    def of(cls, architecture: Architecture, tensors: Tensors) -> Self:
        """Build the reference for a network's tensors. Raises ExportError if they do not fit the network."""
        return cls(float_numbers(architecture, FP32, tensors))

    def _enter(self, pictures_NCHW: UInt8) -> Values:
        return (pictures_NCHW.astype(np.float64) - self.architecture.zero) * INPUT_STEP

    def _conv(self, layer: Layer, x: Values) -> Values:
        node = self.graph.nodes[layer.name]
        sums = planes(layer, patches(layer, x) @ columns(layer, node.weight_OX.astype(np.float64)))
        y = sums + per_channel(node.bias_O) if node.norm is None else normalise_groups(node.norm, sums)
        return _rectified(layer, y)

    def _prelu(self, layer: Layer, x: Values) -> Values:
        return prelu(self.graph.prelus[layer.name], x)

    def _add(self, layer: Layer, left: Values, right: Values) -> Values:
        return _rectified(layer, left + right)

    def _avgpool(self, layer: Layer, x: Values) -> Values:
        return x.sum(axis=(2, 3)) / arithmetic.pixels(layer)

    def _features(self, layer: Layer, what: Values, where: Values) -> Values:
        return _rectified(layer, features(what, where))

    def _linear(self, layer: Layer, x: Values) -> Values:
        node = self.graph.nodes[layer.name]
        return _rectified(layer, x.reshape(len(x), -1) @ node.weight_OX.T.astype(np.float64) + node.bias_O)


def _rectified(layer: Layer, values: Values) -> Values:
    return np.clip(values, 0, layer.ceiling) if layer.relu else values


class IntegerNetwork(Network):
    """The integer reference of the network that `graph` holds."""

    def __init__(self, graph: Graph[FoldedInteger]) -> None:
        operators: dict[Kind, Operator] = {
            Kind.CONV: self._conv,
            Kind.RECODE: self._recode,
            Kind.TRANSFORMER: self._transformer,
            Kind.PRELU: self._prelu,
            Kind.ADD: self._add,
            Kind.AVGPOOL: self._avgpool,
            Kind.LINEAR: self._linear,
            Kind.FEATURES: self._features,
        }
        super().__init__(graph.architecture, operators)
        self.graph = graph
        self._types = {name: _exact_type(node) for name, node in graph.nodes.items()}

    @classmethod
    def of(cls, architecture: Architecture, precision: Precision, tensors: Tensors) -> Self:
        """Build the reference for a network's tensors. Raises ExportError if they do not fit the network."""
        return cls(integer_numbers(architecture, precision, tensors))

    def classify(self, features_NI: UInt8) -> Float32:
        """Compute the logits from the classifier's inputs."""
        return self._linear(self.architecture.layers[-1], features_NI).astype(np.float32)

    def _enter(self, pictures_NCHW: UInt8) -> Values:
        return pictures_NCHW

    def _conv(self, layer: Layer, x: Values) -> Values:
        node = self.graph.nodes[layer.name]
        coding_in = self.graph.coding_in(layer)
        coding = self.graph.codings[layer.name]
        weight_OX = node.codes_OX.astype(self._types[layer.name])
        centred = x.astype(weight_OX.dtype) - coding_in.zero
        sums = convolved(layer, centred, weight_OX, coding_in.pad - coding_in.zero).astype(np.int32)
        if node.norm is not None:
            unit_O = np.float64(coding_in.step) * node.scale_O.astype(np.float64)
            return store(normalise_groups(node.norm, sums * per_channel(unit_O)) / np.float64(coding.step), coding)
        factor_O = multiplier(coding_in.step, node.scale_O, coding.step)
        return requantize(sums + per_channel(node.bias_O), per_channel(factor_O), coding)

    def _recode(self, layer: Layer, x: Values) -> Values:
        threshold_C = self.graph.thresholds_C.get(layer.name)
        threshold = None if threshold_C is None else per_channel(threshold_C)
        return arithmetic.recode(x, self.graph.coding_in(layer), self.graph.codings[layer.name], threshold)

    def _prelu(self, layer: Layer, x: Values) -> Values:
        coding = self.graph.codings[layer.name]
        learned = self.graph.prelus[layer.name]
        with np.errstate(over="ignore"):  # infinity clips like any large value
            y = prelu(learned, dequantize(x, self.graph.coding_in(layer)))
        return store(y / coding.step, coding)

    def _add(self, layer: Layer, left: Values, right: Values) -> Values:
        left_coding, right_coding = (self.graph.codings[name] for name in layer.inputs)
        return arithmetic.add(left, left_coding, right, right_coding, self.graph.codings[layer.name])

    def _avgpool(self, layer: Layer, x: Values) -> Values:
        coding_in = self.graph.coding_in(layer)
        coding = self.graph.codings[layer.name]
        count = arithmetic.pixels(layer)
        total = x.sum(axis=(2, 3), dtype=np.int64) - coding_in.zero * count
        return requantize(total, pool_multiplier(coding_in.step, count, coding.step), coding)

    def _features(self, layer: Layer, what: Values, where: Values) -> Values:
        of_what, of_where, coding = (self.graph.codings[name] for name in (*layer.inputs, layer.name))
        roots_NC = arithmetic.root_table(of_what.step, arithmetic.pixels(layer), coding)[what.sum(axis=(2, 3))]
        shape = where.shape[1:]
        sums_NCG = (where.reshape(*where.shape[:2], -1).astype(np.float64) - of_where.zero) @ cells(shape)
        means_NCG = requantize(sums_NCG, arithmetic.cell_multipliers(of_where.step, shape, coding.step), coding)
        return np.concatenate([roots_NC, means_NCG.reshape(len(where), -1)], axis=1)

    def _transformer(self, layer: Transformer, x: Values) -> Values:
        """This is the one layer that a file only approximates."""
        coding = self.graph.codings[layer.name]
        features = [_transformer_features(layer, self.graph.frozen[layer.name], picture_CHW) for picture_CHW in x]
        return store(np.stack(features) / coding.step, coding)

    def _linear(self, layer: Layer, x: Values) -> Values:
        node = self.graph.nodes[layer.name]
        coding_in = self.graph.coding_in(layer)
        centred_NI = x.reshape(len(x), -1).astype(np.float64) - coding_in.zero
        total = (centred_NI @ node.codes_OX.T.astype(np.float64)).astype(np.int32) + node.bias_O
        if not layer.scale:
            return total.astype(np.float32) * (coding_in.step * node.scale_O)
        coding = self.graph.codings[layer.name]
        return requantize(total, multiplier(coding_in.step, node.scale_O, coding.step), coding)


def _exact_type(node: FoldedInteger) -> type[np.floating]:
    """Return the smallest float type in which all sums of products are exact."""
    return np.float32 if largest_sum(node) < EXACT_IN_FLOAT32 else np.float64


Reference = FloatNetwork | IntegerNetwork


def reference_of(architecture: Architecture, precision: Precision, tensors: Tensors) -> Reference:
    """Build the reference for a network's tensors at a precision.

    Raises:
        ExportError: the tensors do not fit the network.
    """
    if precision.is_float:
        return FloatNetwork.of(architecture, tensors)
    return IntegerNetwork.of(architecture, precision, tensors)
