"""The folded integer network as plain ONNX operators that ONNX Runtime turns into exact, fast arithmetic.

For each kind of layer, the table shows the operators in the file and those that the runtime executes:

    conv       QLinearConv (u8 × s8, per channel)                           the same, in NHWC
    maxpool    MaxPool on uint8                                             NhwcMaxPool
    add        DequantizeLinear twice, Add, QuantizeLinear, all of one step QLinearAdd
    avgpool    Cast, ReduceSum, Mul, QuantizeLinear of step 1               the same
    features   ReduceSum and Gather; MatMul, Mul, QuantizeLinear; Concat     the same
    linear     MatMulInteger, Add int32, Cast, Mul, (QuantizeLinear)        the same
    of bits    BinaryConv, BinaryResidual (`export.passes.binary`)          our kernel, or the standard operators
                                                                            that the file defines them by
    recode     DequantizeLinear, QuantizeLinear; at 1 bit signed a          the same
               comparison with the channel's threshold
    prelu      DequantizeLinear, Sub, PRelu, Add, QuantizeLinear            the same

There is no QLinearAdd in ai.onnx. The float form is exact even if it runs unfused: the sum of two 8-bit
integers times one step, divided by that step, is off by less than a thousandth of a level.
A ReLU needs no operator: storing an unsigned activation clips at 0. Below 8 activation bits a Clip on uint8 follows,
which costs no time. A convolution with GroupNorm is `exact_sums` and `group_norm` in double: it does not fuse.
"""

from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
from onnx import ModelProto, NodeProto, TensorProto, helper

from bitfleet.export.arithmetic import Coding, cell_multipliers, multiplier, pixels, pool_multiplier, root_table
from bitfleet.export.graph import FoldedInteger, Graph, GroupNorm
from bitfleet.export.passes import binary
from bitfleet.export.passes.binary import BINARY_CONV, BINARY_RESIDUAL
from bitfleet.export.passes.pieces import by_cell, exact_sums, flat, group_norm, grouped_window, prelu, window
from bitfleet.export.positions import resize_positions
from bitfleet.export.writer import Writer, check_valid, pack_weights, serialize, valid_file, value_name
from bitfleet.protocol.model.architecture import Kind, Layer
from bitfleet.protocol.model.feature_layers import LAYER_NORM_EPSILON, TRANSFORMER_BLOCKS, Transformer, cells
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.precision import MAX_WEIGHT_CODE, MIN_STEP, Float32, quantize_weight
from bitfleet.protocol.model.weights import grid_of
from bitfleet.protocol.operators.mending import weight_zeros

# --- A frozen transformer in standard operators: products with 8-bit weights, and floats between them ---
# The inputs of each product are quantized to the range that they have at run time. A Scan takes one picture at a time,
# because that range would otherwise depend on the other pictures of a batch.


def _write_transformer(writer: Writer, row: Transformer, weight: Float32, pictures: str) -> str:
    """Append the backbone, and return the name of its float features, before their ReLU."""
    body = _ScanBody(writer, row, weight)
    picture = helper.make_tensor_value_info(f"{row.name}/picture", TensorProto.UINT8, row.in_shape)
    features = helper.make_tensor_value_info(body.write_features(picture.name), TensorProto.FLOAT, row.out_shape)
    graph = helper.make_graph(body.nodes, row.name, [picture], [features])
    return writer.node("Scan", [pictures], f"{row.name}/float", body=graph, num_scan_inputs=1)


class _ScanBody:
    """Collects the nodes for one picture, whose tokens are [T, C]. Constants go into the main graph."""

    def __init__(self, writer: Writer, row: Transformer, weight: Float32) -> None:
        self.nodes = list[NodeProto]()
        self._writer = writer
        self._row = row
        self._parameters = row.split_weight(weight)
        self._tokens = 1 + prod(row.grid)

    def write_features(self, picture: str) -> str:
        x = self._embed(picture)
        for block in range(TRANSFORMER_BLOCKS):
            joined = self._linear(f"{block}.qkv", self._normalise(f"{block}.norm1", x))
            x = self._node("Add", x, self._linear(f"{block}.projection", self._attend(joined)))
            expanded = self._linear(f"{block}.expansion", self._normalise(f"{block}.norm2", x))
            x = self._node("Add", x, self._linear(f"{block}.reduction", self._node("Gelu", expanded)))
        token, patches = self._outputs(2, "Split", self._normalise("norm", x), self._numbers(1, self._tokens - 1))
        mean = self._node("ReduceMean", patches, self._numbers(0))
        shifted = self._node("Add", mean, self._constant("reach", np.float32(INITIAL_REACH)))
        halved = self._node("Mul", shifted, self._constant("half", np.float32(0.5)))
        return self._reshape(self._node("Concat", token, self._node("Neg", token), halved, axis=1), -1)

    def _embed(self, picture: str) -> str:
        row = self._row
        pixels = self._reshape(self._node("Cast", picture, to=TensorProto.FLOAT), 1, *row.in_shape)
        planes = self._node("Conv", pixels, *self._weight_and_bias("patches"), strides=[row.stride] * 2)
        patches = self._node("Transpose", self._reshape(planes, row.channels, -1))
        positions = self._constant("positions", resize_positions(self._parameters["positions"], row.grid))
        return self._node("Concat", self._parameter("class_token"), self._node("Add", patches, positions), axis=0)

    def _attend(self, joined: str) -> str:
        by_head = self._node("Transpose", self._reshape(joined, self._tokens, 3 * self._row.heads, -1), perm=[1, 0, 2])
        query, key, value = self._outputs(3, "Split", by_head, num_outputs=3)
        scores = self._node("MatMul", query, self._node("Transpose", key, perm=[0, 2, 1]))
        mixed = self._node("MatMul", self._node("Softmax", scores), value)
        return self._reshape(self._node("Transpose", mixed, perm=[1, 0, 2]), self._tokens, -1)

    def _normalise(self, name: str, x: str) -> str:
        return self._node("LayerNormalization", x, *self._weight_and_bias(name), epsilon=LAYER_NORM_EPSILON)

    def _linear(self, name: str, x: str) -> str:
        """ONNX Runtime fuses these nodes into one."""
        weight_OI = self._parameters[f"{name}.weight"]
        step_O = np.maximum(np.abs(weight_OI).max(axis=1) / np.float32(MAX_WEIGHT_CODE), MIN_STEP)
        weight = self._constant(f"{name}.weight", np.ascontiguousarray(quantize_weight(weight_OI, step_O, 8).T))
        codes, step, zero = self._outputs(3, "DynamicQuantizeLinear", x)
        sums = self._node("MatMulInteger", codes, weight, zero, self._constant("weight_zero", np.int8(0)))
        scale = self._node("Mul", step, self._constant(f"{name}.weight_scale", step_O))
        products = self._node("Mul", self._node("Cast", sums, to=TensorProto.FLOAT), scale)
        return self._node("Add", products, self._parameter(f"{name}.bias"))

    def _reshape(self, x: str, *shape: int) -> str:
        return self._node("Reshape", x, self._numbers(*shape))

    def _node(self, operator: str, *inputs: str, **attributes: Any) -> str:
        return self._outputs(1, operator, *inputs, **attributes)[0]

    def _outputs(self, count: int, operator: str, *inputs: str, **attributes: Any) -> list[str]:
        outputs = [f"{self._row.name}/{len(self.nodes)}.{number}" for number in range(count)]
        self.nodes.append(helper.make_node(operator, inputs, outputs, **attributes))
        return outputs

    def _weight_and_bias(self, name: str) -> tuple[str, str]:
        return self._parameter(f"{name}.weight"), self._parameter(f"{name}.bias")

    def _parameter(self, name: str) -> str:
        return self._constant(name, self._parameters[name])

    def _numbers(self, *numbers: int) -> str:
        return self._constant("x".join(map(str, numbers)), np.array(numbers, np.int64))

    def _constant(self, name: str, values: npt.ArrayLike) -> str:
        return self._writer.constant(f"{self._row.name}.{name}", values)


# --- All other layers ---


def integer_arithmetic(graph: Graph[FoldedInteger]) -> ModelProto:
    """Write the network with integer operators from the uint8 picture onwards. Only the logits are floats."""
    emitter = _Emitter(graph)
    for layer in graph.architecture.layers:
        emitter.emit(layer)
    return emitter.writer.model(graph.architecture)


def integer_model(graph: Graph[FoldedInteger]) -> bytes:
    """Build the file of an integer network, with packed weights and no metadata.

    Raises:
        ExportError: a pass produced an invalid model.
    """
    model = integer_arithmetic(graph)
    check_valid(serialize(model))
    return valid_file(pack_weights(model, graph.architecture, graph.precision))


class _Emitter:
    """Writes the nodes. Values are NCHW and named after their layer; binary operators output `<layer>/nhwc`."""

    def __init__(self, graph: Graph[FoldedInteger]) -> None:
        self.graph = graph
        self.writer = Writer()
        self.plan = binary.plan(graph)
        self.planes: dict[str, str] = {}
        self.pixels: dict[str, str] = {}

    def emit(self, layer: Layer) -> None:
        if layer.name in self.plan.absorbed:
            return
        operator = self.plan.operators.get(layer.name)
        if operator is not None:
            self.pixels[layer.name] = self._binary(operator)
        elif layer.kind is Kind.ADD and all(name in self.pixels for name in layer.inputs):
            self.pixels[layer.name] = self._add(layer, [self.pixels[name] for name in layer.inputs], _nhwc(layer.name))
        else:
            output = value_name(self.graph.architecture, layer.name)
            inputs = [self._as_planes(name) for name in layer.inputs]
            self.planes[layer.name] = self._plain(layer, inputs, output)

    def _plain(self, layer: Layer, inputs: list[str], output: str) -> str:
        match layer.kind:
            case Kind.CONV:
                self._conv(layer, inputs[0], output)
            case Kind.RECODE:
                self._recode(layer, inputs[0], output)
            case Kind.PRELU:
                self._prelu(layer, inputs[0], output)
            case Kind.MAXPOOL:
                self.writer.node("MaxPool", inputs, output, **window(layer))
            case Kind.ADD:
                self._add(layer, inputs, output)
            case Kind.AVGPOOL:
                self._avgpool(layer, inputs[0], output)
            case Kind.LINEAR:
                self._linear(layer, inputs[0], output)
            case Kind.TRANSFORMER:
                assert isinstance(layer, Transformer)
                features = _write_transformer(self.writer, layer, self.graph.frozen[layer.name], inputs[0])
                self._store(layer, "QuantizeLinear", [features, *self._coding(layer.name)], output)
            case Kind.FEATURES:
                self.writer.node(
                    "Concat", [self._roots(layer, inputs[0]), self._grid(layer, inputs[1])], output, axis=1
                )
        return output

    def _as_planes(self, name: str) -> str:
        """Return a layer's output as [N, C, H, W], transposing it if necessary."""
        if name not in self.planes and name in self.pixels:
            self.planes[name] = self.writer.node("Transpose", [self.pixels[name]], name, perm=[0, 3, 1, 2])
        return self.planes.get(name) or value_name(self.graph.architecture, name)

    def _as_pixels(self, name: str) -> str:
        """Return a layer's output as [N, H, W, C], transposing it if necessary."""
        if name not in self.pixels:
            self.pixels[name] = self.writer.node("Transpose", [self._as_planes(name)], _nhwc(name), perm=[0, 2, 3, 1])
        return self.pixels[name]

    def _binary(self, operator: binary.Binary) -> str:
        conv = operator.conv
        constant = self.writer.constant
        name = operator.conv.name
        node = self.graph.nodes[name]
        coding = self.graph.codings[name]
        coding_in = self.graph.coding_in(conv)
        (bits,) = grid_of(self.graph.architecture, conv, self.graph.precision).stored(node.codes_OX)
        step_in = constant(f"{self.graph.architecture.scale_of(conv.inputs[0])}.step", coding_in.step)
        inputs = [
            self._as_pixels(operator.x),
            step_in,
            constant(f"{name}.threshold", operator.threshold_C),
            constant(f"edges_{conv.padding}", np.array([0, conv.padding, conv.padding, 0] * 2, np.int64)),
            constant(f"{name}.weight", np.frombuffer(bits, np.uint8)),
            constant(f"shape/{'x'.join(map(str, node.codes_OX.shape))}", np.array(node.codes_OX.shape, np.int64)),
            constant(f"{name}.weight_scale", node.scale_O),
            constant(f"{name}.bias", node.bias_O),
            *self._coding(name),
        ]
        attributes = {
            "strides": [conv.stride] * 2,
            "levels": operator.levels,
            "low": coding.low,
            "high": coding.high,
        }
        self.writer.define(BINARY_CONV)
        channels, *edge = operator.last.out_shape
        output = self.writer.declare(_nhwc(operator.last.name), [*edge, channels])
        if operator.prelu is None or operator.shortcut is None:
            return self.writer.call(BINARY_CONV, inputs, output, **attributes)
        learned = self.graph.prelus[operator.prelu.name]
        last = operator.prelu.name
        inputs += [
            self._as_pixels(operator.shortcut),
            constant(f"{last}.slope", learned.slope_C),
            constant(f"{last}.shift_in", learned.shift_in_C),
            constant(f"{last}.shift_out", learned.shift_out_C),
        ]
        return self.writer.call(BINARY_RESIDUAL, inputs, output, **attributes)

    def _conv(self, layer: Layer, x: str, output: str) -> None:
        node = self.graph.nodes[layer.name]
        x, padding = self._padded(layer, x)
        if node.norm is not None:
            self._normalised_conv(layer, node, node.norm, x, padding, output)
            return
        constant = self.writer.constant
        weight = constant(f"{layer.name}.weight", node.codes_OX)
        scale = constant(f"{layer.name}.weight_scale", node.scale_O)
        bias = constant(f"{layer.name}.bias", node.bias_O)
        weight_zero = constant(weight_zeros(len(node.scale_O)), np.zeros(len(node.scale_O), np.int8))
        inputs = [x, *self._coding(layer.inputs[0]), weight, scale, weight_zero, *self._coding(layer.name), bias]
        self._store(layer, "QLinearConv", inputs, output, **grouped_window(layer, padding=padding))

    def _padded(self, layer: Layer, x: str) -> tuple[str, int]:
        """Pad explicitly unless the pad value is the zero point. Return the input and the remaining padding."""
        coding = self.graph.coding_in(layer)
        if coding.pad == coding.zero or not layer.padding:
            return x, layer.padding
        edges = [0, 0, layer.padding, layer.padding]
        pads = self.writer.constant(f"pads_{layer.padding}", np.array(edges * 2, np.int64))
        return self.writer.node("Pad", [x, pads, self._level(coding.pad)], f"{layer.name}/padded"), 0

    def _normalised_conv(
        self, layer: Layer, node: FoldedInteger, norm: GroupNorm, x: str, padding: int, output: str
    ) -> None:
        constant = self.writer.constant
        add_node = self.writer.node
        name = layer.name
        coding_in = self.graph.coding_in(layer)
        coding = self.graph.codings[name]
        sums = exact_sums(self.writer, layer, node, x, coding_in, padding)
        unit_O = np.float64(coding_in.step) * node.scale_O.astype(np.float64)
        values = add_node("Mul", [sums, constant(f"{name}.unit", unit_O.reshape(-1, 1, 1))], f"{name}/values")
        y = group_norm(self.writer, layer, norm, values, f"{name}/normalised", kind=TensorProto.DOUBLE)
        step = constant(f"{layer.scale}.step_f64", np.float64(coding.step))
        levels = add_node("Round", [add_node("Div", [y, step], f"{name}/exact")], f"{name}/levels")
        stored = add_node("Add", [levels, _double(self.writer, coding.zero)], f"{name}/stored")
        limits = [_double(self.writer, coding.low), _double(self.writer, coding.high)]
        add_node("Cast", [add_node("Clip", [stored, *limits], f"{name}/clipped")], output, to=TensorProto.UINT8)

    def _recode(self, layer: Layer, x: str, output: str) -> None:
        node = self.writer.node
        coding = self.graph.codings[layer.name]
        values = node("DequantizeLinear", [x, *self._coding(layer.inputs[0])], f"{layer.name}/values")
        threshold_C = self.graph.thresholds_C.get(layer.name)
        if threshold_C is None:
            self._store(layer, "QuantizeLinear", [values, *self._coding(layer.name)], output)
            return
        threshold = self.writer.constant(f"{layer.name}.threshold", threshold_C.reshape(-1, 1, 1))
        reached = node("GreaterOrEqual", [values, threshold], f"{layer.name}/reached")
        node("Where", [reached, self._level(coding.high), self._level(coding.low)], output)

    def _prelu(self, layer: Layer, x: str, output: str) -> None:
        values = self.writer.node("DequantizeLinear", [x, *self._coding(layer.inputs[0])], f"{layer.name}/values")
        bent = prelu(self.writer, layer, self.graph.prelus[layer.name], values, f"{layer.name}/result")
        self._store(layer, "QuantizeLinear", [bent, *self._coding(layer.name)], output)

    def _add(self, layer: Layer, inputs: list[str], output: str) -> str:
        branches = [
            self.writer.node("DequantizeLinear", [x, *self._coding(name)], f"{output}/{side}")
            for side, name, x in zip(("left", "right"), layer.inputs, inputs, strict=True)
        ]
        total = self.writer.node("Add", branches, f"{output}/sum")
        self._store(layer, "QuantizeLinear", [total, *self._coding(layer.name)], output)
        return output

    def _avgpool(self, layer: Layer, x: str, output: str) -> None:
        coding = self.graph.coding_in(layer)
        factor = pool_multiplier(coding.step, pixels(layer), self.graph.codings[layer.name].step)
        constant = self.writer.constant
        node = self.writer.node
        values = node("Cast", [x], f"{output}/float", to=TensorProto.FLOAT)
        axes = constant(f"{layer.name}.axes", np.array([2, 3], np.int64))
        total = node("ReduceSum", [values, axes], f"{output}/sum", keepdims=0)
        if coding.zero:
            zeros = constant(f"{layer.name}.zeros", np.float32(coding.zero * pixels(layer)))
            total = node("Sub", [total, zeros], f"{output}/centred")
        mean = node("Mul", [total, constant(f"{layer.name}.multiplier", factor)], f"{output}/mean")
        self._store_levels(layer, mean, output)

    def _roots(self, layer: Layer, x: str) -> str:
        constant = self.writer.constant
        node = self.writer.node
        name = layer.name
        table = root_table(self.graph.coding_in(layer).step, pixels(layer), self.graph.codings[name])
        values = node("Cast", [x], f"{name}/float", to=TensorProto.FLOAT)
        axes = constant(f"{name}.axes", np.array([2, 3], np.int64))
        total = node("ReduceSum", [values, axes], f"{name}/sum", keepdims=0)
        index = node("Cast", [total], f"{name}/index", to=TensorProto.INT32)
        return node("Gather", [constant(f"{name}.roots", table), index], f"{name}/roots")

    def _grid(self, layer: Layer, x: str) -> str:
        constant = self.writer.constant
        node = self.writer.node
        name = layer.name
        source = self.graph.architecture.by_name[layer.inputs[1]]
        factor_G = cell_multipliers(
            self.graph.codings[source.name].step, source.out_shape, self.graph.codings[name].step
        )
        unit = constant("unit_step", np.float32(1))
        centred = node("DequantizeLinear", [x, unit, self._zero_point(source.name)], f"{name}/centred")
        sums = by_cell(self.writer, layer, centred, cells(source.out_shape))
        means = node("Mul", [sums, constant(f"{name}.multiplier", factor_G)], f"{name}/means")
        levels = node("Flatten", [means], f"{name}/levels")
        return node("QuantizeLinear", [levels, unit, self._zero_point(name)], f"{name}/grid")

    def _linear(self, layer: Layer, x: str, output: str) -> None:
        folded = self.graph.nodes[layer.name]
        constant = self.writer.constant
        node = self.writer.node
        coding = self.graph.coding_in(layer)
        weight_IO = constant(f"{layer.name}.weight", np.ascontiguousarray(folded.codes_OX.T))
        inputs = [flat(self.writer, layer, x), weight_IO]
        if coding.zero:
            inputs.append(self._zero_point(layer.inputs[0]))
        products = node("MatMulInteger", inputs, f"{output}/products")
        total = node("Add", [products, constant(f"{layer.name}.bias", folded.bias_O)], f"{output}/sum")
        values = node("Cast", [total], f"{output}/float", to=TensorProto.FLOAT)
        if not layer.scale:
            scale_O = (coding.step * folded.scale_O).astype(np.float32)
            node("Mul", [values, constant(f"{layer.name}.logit_scale", scale_O)], output)
            return
        factor_O = multiplier(coding.step, folded.scale_O, self.graph.codings[layer.name].step)
        levels = node("Mul", [values, constant(f"{layer.name}.multiplier", factor_O)], f"{output}/levels")
        self._store_levels(layer, levels, output)

    def _store_levels(self, layer: Layer, levels: str, output: str) -> None:
        """Round and store values that are already in units of the layer's step."""
        unit = self.writer.constant("unit_step", np.float32(1))
        self._store(layer, "QuantizeLinear", [levels, unit, self._zero_point(layer.name)], output)

    def _store(
        self, layer: Layer, operator: str, inputs: list[str], output: str, **attributes: int | list[int]
    ) -> None:
        """Append an operator that saturates at 0 and 255, followed by a Clip if the layer's range is narrower."""
        coding = self.graph.codings[layer.name]
        if not coding.is_narrow:
            self.writer.node(operator, inputs, output, **attributes)
            return
        wide = self.writer.node(operator, inputs, f"{layer.name}/wide", **attributes)
        self.writer.node("Clip", [wide, self._level(coding.low), self._level(coding.high)], output)

    def _coding(self, name: str) -> tuple[str, str]:
        """Step and zero point of a layer's output or the picture, as constants."""
        scale = self.graph.architecture.scale_of(name)
        return self.writer.constant(f"{scale}.step", self.graph.codings[name].step), self._zero_point(name)

    def _zero_point(self, name: str) -> str:
        coding: Coding = self.graph.codings[name]
        return self.writer.constant(f"zero_point_{coding.zero}", np.uint8(coding.zero))

    def _level(self, stored: int) -> str:
        return self.writer.constant(f"level_{stored}", np.uint8(stored))


def _nhwc(name: str) -> str:
    return f"{name}/nhwc"


def _double(writer: Writer, value: int) -> str:
    constant: npt.NDArray[np.float64] = np.asarray(value, np.float64)
    return writer.constant(f"double_{value}", constant)
