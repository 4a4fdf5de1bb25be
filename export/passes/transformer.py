"""A frozen transformer in standard operators: products with 8-bit weights, and floats between them.

The inputs of each product are quantized to the range that they have at run time. A Scan takes one picture at a time,
because that range would otherwise depend on the other pictures of a batch.
"""

from math import prod
from typing import Any

import numpy as np
import numpy.typing as npt
from onnx import NodeProto, TensorProto, helper

from bitfleet.export.positions import resize_positions
from bitfleet.export.writer import Writer
from bitfleet.protocol.model.feature_layers import LAYER_NORM_EPSILON, TRANSFORMER_BLOCKS, Transformer
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.precision import MAX_WEIGHT_CODE, MIN_STEP, Float32, quantize_weight


def write_transformer(writer: Writer, row: Transformer, weight: Float32, pictures: str) -> str:
    """Append the backbone, and return the name of its float features, before their ReLU."""
    body = _Body(writer, row, weight)
    picture = helper.make_tensor_value_info(f"{row.name}/picture", TensorProto.UINT8, row.in_shape)
    features = helper.make_tensor_value_info(body.write_features(picture.name), TensorProto.FLOAT, row.out_shape)
    graph = helper.make_graph(body.nodes, row.name, [picture], [features])
    return writer.node("Scan", [pictures], f"{row.name}/float", body=graph, num_scan_inputs=1)


class _Body:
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
