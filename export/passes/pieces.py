"""ONNX building blocks for the float and integer passes.

GroupNorm is in float for the float network and in double for the integer one, which takes exact int32 sums, times
s_x·s_w in float64. Two libraries add float64 numbers in different orders and differ by about 1e−15 of a value. That
changes a stored level only if the value is that close to a rounding boundary, which is true of about one in 10^12.
Should it ever happen, `export.check` rejects the model.
"""

import numpy as np
from onnx import TensorProto

from bitfleet.export.arithmetic import MAX_STORED, Coding
from bitfleet.export.graph import FoldedInteger, GroupNorm, Prelu
from bitfleet.export.writer import Writer
from bitfleet.protocol.model.architecture import NORM_EPSILON, Layer
from bitfleet.protocol.model.precision import Float32

EXACT_IN_FLOAT32 = 1 << 24
"""float32 represents all integers below this exactly."""


def window(layer: Layer, *, padding: int | None = None) -> dict[str, list[int]]:
    """The attributes of a sliding window, for convolutions and max pooling alike; `padding` replaces the layer's."""
    return {
        "kernel_shape": [layer.kernel] * 2,
        "strides": [layer.stride] * 2,
        "pads": [layer.padding if padding is None else padding] * 4,
    }


def grouped_window(layer: Layer, *, padding: int | None = None) -> dict[str, int | list[int]]:
    """The window attributes of a convolution, including its groups if it has any."""
    groups = {"group": layer.groups} if layer.groups > 1 else {}
    return {**window(layer, padding=padding), **groups}


def flat(writer: Writer, layer: Layer, x: str) -> str:
    """The input of a linear layer as [N, I], channel by channel."""
    return writer.node("Flatten", [x], f"{layer.name}/flat") if len(layer.in_shape) > 1 else x


def by_cell(writer: Writer, layer: Layer, x: str, weights_PG: Float32) -> str:
    """The weighted sums [N, C, G] of float32[N, C, H, W] over each cell of a grid."""
    rows = writer.constant("shape/pixels", np.array([0, 0, -1], np.int64))
    pixels = writer.node("Reshape", [x, rows], f"{layer.name}/rows")
    return writer.node("MatMul", [pixels, writer.constant(f"{layer.name}.cells", weights_PG)], f"{layer.name}/cells")


def prelu(writer: Writer, layer: Layer, learned: Prelu, x: str, output: str) -> str:
    """PReLU with shifts in float32: PRelu(x − shift_in, slope) + shift_out, x [N, C, H, W]; returns `output`."""
    shift_in = writer.constant(f"{layer.name}.shift_in", learned.shift_in_C.reshape(-1, 1, 1))
    slope = writer.constant(f"{layer.name}.slope", learned.slope_C.reshape(-1, 1, 1))
    shift_out = writer.constant(f"{layer.name}.shift_out", learned.shift_out_C.reshape(-1, 1, 1))
    shifted = writer.node("Sub", [x, shift_in], f"{layer.name}/shifted")
    bent = writer.node("PRelu", [shifted, slope], f"{layer.name}/bent")
    return writer.node("Add", [bent, shift_out], output)


def group_norm(writer: Writer, layer: Layer, norm: GroupNorm, x: str, output: str, *, kind: int) -> str:
    """γ·(x − μ)/√(σ² + ε) + β with each picture's own moments over groups of channels.

    Args:
        writer: receives the nodes.
        layer: provides their name prefix.
        norm: gains, offsets and the number of groups.
        x: value [N, C, H, W].
        output: name of the result, of the same shape.
        kind: `TensorProto.FLOAT` or `TensorProto.DOUBLE`, the type of x.
    """
    dtype = np.float64 if kind == TensorProto.DOUBLE else np.float32

    def node(operator: str, inputs: list[str], name: str) -> str:
        return writer.node(operator, inputs, f"{layer.name}/{name}")

    groups = writer.constant(f"groups_{norm.groups}", np.array([0, norm.groups, -1], np.int64))
    planes = writer.constant(f"{layer.name}.shape", np.array([0, *layer.out_shape], np.int64))
    axis = writer.constant("group_axis", np.array([2], np.int64))
    epsilon = writer.constant("norm_epsilon", np.asarray(NORM_EPSILON, dtype))
    gamma = writer.constant(f"{layer.name}.gamma", norm.gamma_O.astype(dtype).reshape(-1, 1, 1))
    beta = writer.constant(f"{layer.name}.beta", norm.beta_O.astype(dtype).reshape(-1, 1, 1))

    grouped = node("Reshape", [x, groups], "grouped")
    centred = node("Sub", [grouped, node("ReduceMean", [grouped, axis], "mean")], "centred")
    variance = node("ReduceMean", [node("Mul", [centred, centred], "squares"), axis], "variance")
    deviation = node("Sqrt", [node("Add", [variance, epsilon], "positive")], "deviation")
    normal = node("Reshape", [node("Div", [centred, deviation], "normal"), planes], "planes")
    return writer.node("Add", [node("Mul", [normal, gamma], "scaled"), beta], output)


def largest_sum(node: FoldedInteger) -> int:
    """Return an upper bound on any sum of stored activations times weight codes."""
    rows_OX = np.abs(node.codes_OX.reshape(len(node.codes_OX), -1).astype(np.int16))
    return MAX_STORED * int(rows_OX.sum(axis=1, dtype=np.int64).max())


def exact_sums(writer: Writer, layer: Layer, node: FoldedInteger, x: str, coding: Coding, padding: int) -> str:
    """Σ (q_x − z_x)·q_w as double [N, O, H, W], for layers whose normalisation cannot be folded. x uses `coding`.

    ONNX Runtime has no fast kernel for ConvInteger: on x86 it takes more than twice as long as a float Conv. If
    every partial sum stays below 2^24, a float32 Conv of integers gives the same numbers in any order of addition.
    ConvInteger is used only above that, for 8-bit weights with many channels.
    """
    weight = writer.constant(f"{layer.name}.weight", node.codes_OX)
    attributes = grouped_window(layer, padding=padding)
    zero = writer.constant(f"zero_point_{coding.zero}", np.uint8(coding.zero))
    if largest_sum(node) < EXACT_IN_FLOAT32:
        unit = writer.constant("unit_step", np.float32(1))
        centred = writer.node("DequantizeLinear", [x, unit, zero], f"{layer.name}/centred_input")
        codes = writer.node("Cast", [weight], f"{layer.name}/codes", to=TensorProto.FLOAT)
        products = writer.node("Conv", [centred, codes], f"{layer.name}/products", **attributes)
    else:
        weight_zero = writer.constant("weight_zero", np.int8(0))
        products = writer.node("ConvInteger", [x, weight, zero, weight_zero], f"{layer.name}/products", **attributes)
    return writer.node("Cast", [products], f"{layer.name}/double", to=TensorProto.DOUBLE)
