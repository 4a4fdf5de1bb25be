"""The models of a default fleet with random weights, for a device that has neither the fleet's files nor the exporter.

The graph is the one that `export.passes.integer_arithmetic` writes, and a test keeps it so. While a layer is written,
NumPy computes it for one picture by the rules of `export.arithmetic`. That result sets the layer's scales, and is the
reference for our kernels and ONNX Runtime's.

Shapes: O output channels, I input channels, K the kernel's side, and C, H, W for activations.
"""

from dataclasses import dataclass
from itertools import product
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, Architecture, Kind, Layer, Shape
from bitfleet.protocol.model.feature_layers import cells
from bitfleet.protocol.model.precision import Int8, Precision, UInt8, max_code, quantize_weight
from bitfleet.protocol.model.rungs import network_of, parse_rung, precision_of
from bitfleet.protocol.model.weights import grid_of
from bitfleet.protocol.operators.mending import weight_zeros
from bitfleet.protocol.operators.onnx_file import (
    FLOAT,
    INT4,
    INT8,
    INT32,
    UINT8,
    Node,
    Tensor,
    attribute,
    declared,
    new_model,
)

NETWORK: Final = "resnet18-layout:width=1,stem=7x7,input=3x224x224,classes=10,zero=114"
RUNGS: Final = ("W8A8", "W8A8@160", "W4A4@128", "W4A4@96", "W4A4@64", "W4A4@48", "W1A4@96", "W1A4@64")
MEAN: Final = 0.5
"""Convolutions have the deviation 1, and this mean if they are pinned, or else its negative. That leaves about as many
zeros as a photograph has in the pretrained network, which matters because our kernels skip them."""
REACH: Final = {8: 10.0, 4: 4.0}
"""The largest activation, by its bits."""
_OPSET: Final = 21
_IR_VERSION: Final = 10


@dataclass(frozen=True)
class SyntheticModel:
    """A model file, and what the layers that its pooling reads must give for `picture_for` its input."""

    file: bytes
    network: Architecture
    expected: dict[str, UInt8]


@dataclass(frozen=True)
class _Activations:
    """value = step · (stored − zero), with stored from 0 to `high`."""

    stored_CHW: UInt8
    step: np.float32
    zero: int
    high: int = 255

    @property
    def centred_CHW(self) -> npt.NDArray[np.float32]:
        return self.stored_CHW.astype(np.float32) - np.float32(self.zero)


def synthetic_model(rung: str, spec: str = NETWORK) -> SyntheticModel:
    """Write a rung of a `resnet18-layout`, with weights of 8, 4 or 1 bits and activations of 8 or 4."""
    parsed = parse_rung(rung)
    return _Writer(network_of(parsed, networks.parse(spec)), precision_of(parsed)).model()


def picture_for(shape: Shape) -> UInt8:
    """Return a picture uint8[1, C, H, W] of coloured patches with some noise."""
    channels, height, width = shape
    rng = np.random.default_rng(0)
    patches_CHW = rng.integers(0, 224, (channels, 8, 8), np.uint8)
    enlarged_CHW = patches_CHW[:, np.arange(height) * 8 // height][:, :, np.arange(width) * 8 // width]
    picture_1CHW: UInt8 = enlarged_CHW + rng.integers(0, 32, (1, *shape), np.uint8)
    return picture_1CHW


class _Writer:
    """Collects the graph. A layer's output is named after the layer."""

    def __init__(self, network: Architecture, precision: Precision) -> None:
        self._network = network.at(precision)
        self._precision = precision
        self._rng = np.random.default_rng(0)
        self._nodes = list[Node]()
        self._constants = dict[str, Tensor]()
        picture_CHW = picture_for(network.input_shape)[0]
        self._outputs = {INPUT: _Activations(picture_CHW, np.float32(INPUT_STEP), network.zero)}

    def model(self) -> SyntheticModel:
        network = self._network
        *body, pool, classifier = network.layers
        write = {Kind.CONV: self._conv, Kind.MAXPOOL: self._maxpool, Kind.RECODE: self._recode, Kind.ADD: self._add}
        for layer in body:
            write[layer.kind](layer)
        self._node("Concat", [self._roots(pool), self._grid(pool)], pool.name, axis=1)
        self._classifier(classifier)
        ends = [
            declared("pictures", UINT8, ["N", *network.input_shape]),
            declared("logits", FLOAT, ["N", network.classes]),
        ]
        facts = {"bitfleet.architecture": network.spec, "bitfleet.precision": str(self._precision)}
        file = new_model(self._nodes, self._constants.values(), ends, facts, opset=_OPSET, ir_version=_IR_VERSION)
        return SyntheticModel(file, network, {name: self._outputs[name].stored_CHW for name in pool.inputs})

    def _conv(self, layer: Layer) -> None:
        (source,) = layer.inputs
        x = self._outputs[source]
        codes_OIKK = self._codes(layer)
        sums_OHW = np.zeros(layer.out_shape)  # float64 holds these integers exactly
        for (row, column), window_IHW in _windows(x.centred_CHW, layer).items():
            sums_OHW += np.tensordot(codes_OIKK[:, :, row, column].astype(np.float64), window_IHW, 1)
        mean_O = sums_OHW.mean(axis=(1, 2))
        deviation_O = np.std(sums_OHW.T - mean_O) * self._rng.uniform(0.8, 1.25, len(mean_O))
        bias_O = np.rint(deviation_O * (MEAN if layer.pinned else -MEAN) - mean_O).astype(np.int32)
        scale_O = (1 / (x.step * deviation_O)).astype(np.float32)
        multiplier_O = x.step * scale_O / self._step(layer)
        self._keep(layer, ((sums_OHW.T + bias_O).astype(np.float32) * multiplier_O).T)
        inputs = [
            "pictures" if source == INPUT else source,
            *self._coding(source),
            self._weight(layer, codes_OIKK),
            self._constant(f"{layer.name}.weight_scale", scale_O),
            self._constant(weight_zeros(len(scale_O)), np.zeros(len(scale_O), np.int8)),
            *self._coding(layer.name),
            self._constant(f"{layer.name}.bias", bias_O),
        ]
        self._store(layer, "QLinearConv", inputs, **_window_attributes(layer))

    def _maxpool(self, layer: Layer) -> None:
        windows = _windows(self._outputs[layer.inputs[0]].centred_CHW, layer)
        self._keep(layer, np.maximum.reduce(list(windows.values())))
        self._node("MaxPool", list(layer.inputs), layer.name, **_window_attributes(layer))

    def _recode(self, layer: Layer) -> None:
        (source,) = layer.inputs
        x = self._outputs[source]
        self._keep(layer, x.centred_CHW * x.step / self._step(layer))
        self._store(layer, "QuantizeLinear", [self._real(source, layer), *self._coding(layer.name)])

    def _add(self, layer: Layer) -> None:
        left, right = (self._outputs[name].centred_CHW for name in layer.inputs)
        self._keep(layer, left + right)
        total = self._node("Add", [self._real(name, layer) for name in layer.inputs], f"{layer.name}/sum")
        self._store(layer, "QuantizeLinear", [total, *self._coding(layer.name)])

    def _roots(self, pool: Layer) -> str:
        name = f"{pool.name}/roots"
        source = pool.inputs[0]
        pixels = pool.in_shape[1] * pool.in_shape[2]
        roots = np.sqrt(np.arange(255 * pixels + 1) * self._outputs[source].step / pixels) / self._step(pool)
        values = self._node("Cast", [source], f"{name}/float", to=FLOAT)
        total = self._node("ReduceSum", [values, self._constant("axes", [2, 3])], f"{name}/sum", keepdims=0)
        index = self._node("Cast", [total], f"{name}/index", to=INT32)
        return self._node("Gather", [self._constant(f"{name}/table", roots.astype(np.uint8)), index], name)

    def _grid(self, pool: Layer) -> str:
        name = f"{pool.name}/grid"
        source = pool.inputs[1]
        cells_PG = cells(self._network.by_name[source].out_shape)
        multiplier_G = self._outputs[source].step / (cells_PG.sum(axis=0) * self._step(pool))
        unit = self._constant("unit_step", np.float32(1))
        x = self._node("DequantizeLinear", [source, unit, self._coding(source)[1]], f"{name}/centred")
        x = self._node("Reshape", [x, self._constant(f"{name}/shape", [0, 0, -1])], f"{name}/rows")
        x = self._node("MatMul", [x, self._constant(f"{name}/cells", cells_PG)], f"{name}/sums")
        x = self._node("Mul", [x, self._constant(f"{pool.name}.multiplier", multiplier_G)], f"{name}/means")
        x = self._node("Flatten", [x], f"{name}/levels")
        return self._node("QuantizeLinear", [x, unit, self._constant("zero_point_0", np.uint8(0))], name)

    def _classifier(self, layer: Layer) -> None:
        name = layer.name
        weight = self._constant(f"{name}.weight", self._codes(layer).T)
        bias = self._constant(f"{name}.bias", np.zeros(layer.out_shape, np.int32))
        scale = self._constant(f"{name}.logit_scale", np.full(layer.out_shape, 1e-4, np.float32))
        x = self._node("MatMulInteger", [*layer.inputs, weight], f"{name}/products")
        x = self._node("Add", [x, bias], f"{name}/sum")
        x = self._node("Cast", [x], f"{name}/float", to=FLOAT)
        self._node("Mul", [x, scale], "logits")

    def _codes(self, layer: Layer) -> Int8:
        assert layer.weight_shape is not None
        bits = self._precision.bits_of(pinned=layer.pinned)
        step_O = np.full(layer.out_shape[0], 3 / max_code(bits), np.float32)
        return quantize_weight(self._rng.standard_normal(layer.weight_shape, np.float32), step_O, bits)

    def _weight(self, layer: Layer, codes_OIKK: Int8) -> str:
        """Store a weight at its true width, as `export.writer` does."""
        name = f"{layer.name}.weight"
        grid = grid_of(self._network, layer, self._precision)
        if grid.bits == 8:
            return self._constant(name, codes_OIKK)
        (packed,) = grid.stored(codes_OIKK)
        if grid.is_int4:
            self._constants[f"{name}/int4"] = Tensor(f"{name}/int4", INT4, list(codes_OIKK.shape), packed)
            return self._node("Cast", [f"{name}/int4"], name, to=INT8)
        signs = 2 * (np.arange(256)[:, None] >> np.arange(8) & 1) - 1
        stored = self._constant(f"{name}/bytes", np.frombuffer(packed, np.uint8))
        index = self._node("Cast", [stored], f"{name}/index", to=INT32)
        groups = self._node("Gather", [self._constant("signs", signs.astype(np.int8)), index], f"{name}/groups")
        return self._node("Reshape", [groups, self._constant(f"{name}/shape", codes_OIKK.shape)], name)

    def _bits(self, layer: Layer) -> int:
        return self._network.activation_bits(layer.scale, self._precision)

    def _step(self, layer: Layer) -> np.float32:
        bits = self._bits(layer)
        return np.float32(REACH[bits] / (2**bits - 1))

    def _keep(self, layer: Layer, levels_CHW: npt.NDArray[Any]) -> None:
        """Round and store a layer's output, which is given in units of its step."""
        zero = 128 if layer.signed else 0
        high = 2 ** self._bits(layer) - 1
        stored_CHW = np.clip(np.rint(levels_CHW) + zero, 0, high).astype(np.uint8)
        self._outputs[layer.name] = _Activations(stored_CHW, self._step(layer), zero, high)

    def _store(self, layer: Layer, operator: str, inputs: list[str], **attributes: Any) -> None:
        """Append an operator that gives bytes, and a Clip if the layer has fewer bits."""
        high = self._outputs[layer.name].high
        if high == 255:
            self._node(operator, inputs, layer.name, **attributes)
            return
        wide = self._node(operator, inputs, f"{layer.name}/wide", **attributes)
        limits = [self._constant(f"level_{level}", np.uint8(level)) for level in (0, high)]
        self._node("Clip", [wide, *limits], layer.name)

    def _real(self, source: str, reader: Layer) -> str:
        return self._node("DequantizeLinear", [source, *self._coding(source)], f"{reader.name}/{source}")

    def _coding(self, name: str) -> tuple[str, str]:
        """Return the constants for the step and the zero point of a layer's output."""
        x = self._outputs[name]
        step = self._constant(f"{self._network.scale_of(name)}.step", x.step)
        return step, self._constant(f"zero_point_{x.zero}", np.uint8(x.zero))

    def _constant(self, name: str, values: npt.ArrayLike) -> str:
        self._constants[name] = Tensor.of(name, np.asarray(values))
        return name

    def _node(self, operator: str, inputs: list[str], output: str, **attributes: Any) -> str:
        self._nodes.append(Node(operator, inputs, [output], "", [attribute(*each) for each in attributes.items()]))
        return output


def _windows(x_CHW: npt.NDArray[np.float32], layer: Layer) -> dict[tuple[int, ...], npt.NDArray[np.float32]]:
    """Return what each position of a layer's kernel reads, for all output pixels."""
    edge = layer.padding, layer.padding
    padded_CHW = np.pad(x_CHW, ((0, 0), edge, edge))
    _, height, width = layer.out_shape
    return {
        (row, column): padded_CHW[:, row :: layer.stride, column :: layer.stride][:, :height, :width]
        for row, column in product(range(layer.kernel), repeat=2)
    }


def _window_attributes(layer: Layer) -> dict[str, list[int]]:
    return {"kernel_shape": [layer.kernel] * 2, "strides": [layer.stride] * 2, "pads": [layer.padding] * 4}
