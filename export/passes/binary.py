"""Find convolutions of 1-bit activations with 1-bit weights, and the layers that can be fused with them.

    recode → conv                  one `BinaryConv`, if nothing else reads what the recode row stores
    recode → conv → add → prelu    one `BinaryResidual`, if all three store one stream at 8 bits

The intermediate outputs are never stored. A convolution that reads 1-bit activations from elsewhere is a `BinaryConv`
too. Depthwise ones and those with a GroupNorm are left unchanged.

The operators are also defined here as ONNX functions of standard operators. Every model that uses the operators
includes these functions as a fallback for sessions without our kernels. Activations are uint8[N, H, W, C].
`protocol/operators/native/binary/binary.h` defines the computation.
"""

from collections import defaultdict
from dataclasses import dataclass
from math import prod
from typing import Any, Final

import numpy as np
from onnx import AttributeProto, FunctionProto, NodeProto, TensorProto, helper, numpy_helper

from bitfleet.export.arithmetic import MAX_STORED, Int32, recode
from bitfleet.export.graph import FoldedInteger, Graph
from bitfleet.export.writer import OPSET
from bitfleet.protocol import operators
from bitfleet.protocol.model.architecture import INPUT, Kind, Layer

LARGEST_KERNEL: Final = 7
LARGEST_WINDOW: Final = 65_535
"""The maximum bits in a window, because the kernels count mismatches in 16 bits."""

_LEVELS: Final = {(1, 0, 2, 0): 2, (0, 0, 1, 0): 1}
"""`Binary.levels` by the (zero, low, high, pad) of a 1-bit coding."""

CONV_INPUTS: Final = (
    "x",
    "x_scale",
    "threshold",
    "pads",
    "weight",
    "weight_shape",
    "weight_scale",
    "bias",
    "y_scale",
    "y_zero_point",
)
"""uint8[N, H, W, C], float32[], int32[C], int64[8] (the padding of x), uint8[O·C·K·K / 8] (bit 1 is +1, lowest
first), int64[4] (O, C, K, K), float32[O], int32[O], float32[], uint8[]. Shapes are inputs and not attributes, because
ONNX Runtime before 1.25 cannot infer the shape of a constant that a function builds from an attribute."""
RESIDUAL_INPUTS: Final = (*CONV_INPUTS, "shortcut", "slope", "shift_in", "shift_out")
"""The additional inputs are uint8[N, H', W', O] and three float32[O]."""
ATTRIBUTES: Final = {
    "strides": AttributeProto.INTS,
    "levels": AttributeProto.INT,
    "low": AttributeProto.INT,
    "high": AttributeProto.INT,
}
"""`strides` holds the same stride for both axes, `levels` is `Binary.levels`, and `low` and `high` clip the output."""

_TO_NCHW: Final = (0, 3, 1, 2)
_TO_NHWC: Final = (0, 2, 3, 1)


@dataclass(frozen=True, slots=True)
class Binary:
    """Layers that are fused into one binary operator.

    Attributes:
        conv: the convolution.
        levels: 2 if its bits are −1 and 1, 1 if they are 0 and 1.
        x: the row whose stored values are compared.
        threshold_C: a bit is 1 where the stored value reaches it, int32[C].
        shortcut: the row that is added, None for a `BinaryConv`.
        prelu: the row that ends a `BinaryResidual`.
    """

    conv: Layer
    levels: int
    x: str
    threshold_C: Int32
    shortcut: str | None = None
    prelu: Layer | None = None

    @property
    def last(self) -> Layer:
        """The layer that produces the operator's output."""
        return self.prelu or self.conv


@dataclass(frozen=True, slots=True)
class Plan:
    """The binary operators by their last layer, and the other layers that they absorb."""

    operators: dict[str, Binary]
    absorbed: frozenset[str]


def plan(graph: Graph[FoldedInteger]) -> Plan:
    """Find the binary operators in a network."""
    readers = defaultdict[str, list[Layer]](list)
    for row in graph.architecture.layers:
        for name in row.inputs:
            readers[name].append(row)
    levels = {row.name: found for row in graph.architecture.layers if (found := _levels(graph, row)) is not None}
    absorbed = {
        row.name
        for row in graph.architecture.layers
        if row.kind is Kind.RECODE and all(reader.name in levels for reader in readers[row.name])
    }
    operators = {}
    for name, found in levels.items():
        conv = graph.architecture.by_name[name]
        operator = Binary(conv, found, *_compared(graph, conv, absorbed), *_residual(graph, readers, conv, absorbed))
        operators[operator.last.name] = operator
        if operator.prelu is not None:
            absorbed |= {name, operator.prelu.inputs[0]}
    return Plan(operators, frozenset(absorbed))


def _levels(graph: Graph[FoldedInteger], row: Layer) -> int | None:
    """Return `Binary.levels` for a binary convolution, and None for any other layer."""
    if row.kind is not Kind.CONV or graph.precision.bits_of(pinned=row.pinned) > 1 or row.groups > 1:
        return None
    fits = (
        row.inputs[0] != INPUT
        and graph.nodes[row.name].norm is None
        and row.in_shape[0] % 4 == 0
        and prod(row.weight_shape or ()) % 8 == 0
        and row.kernel <= LARGEST_KERNEL
        and row.padding < row.kernel
        and row.in_shape[0] * row.kernel**2 <= LARGEST_WINDOW
    )
    coding = graph.coding_in(row)
    return _LEVELS.get((coding.zero, coding.low, coding.high, coding.pad)) if fits else None


def _compared(graph: Graph[FoldedInteger], conv: Layer, absorbed: set[str]) -> tuple[str, Int32]:
    """Return the layer that a convolution binarizes, and the thresholds at which its bits become 1."""
    source = conv.inputs[0]
    if source not in absorbed:
        return source, np.full(conv.in_shape[0], graph.codings[source].high, np.int32)
    row = graph.architecture.by_name[source]
    return row.inputs[0], thresholds(graph, row)


def _residual(
    graph: Graph[FoldedInteger], readers: dict[str, list[Layer]], conv: Layer, absorbed: set[str]
) -> tuple[str, Layer] | tuple[None, None]:
    """Return the shortcut and PReLU to fuse, if all share one coding and nothing else reads the values in between.

    If two binary convolutions are added, the first uses the second as its shortcut.
    """
    add = _only_reader(readers, conv, Kind.ADD)
    prelu = add and _only_reader(readers, add, Kind.PRELU)
    if add is None or prelu is None or add.name in absorbed:
        return None, None
    shortcut = next(name for name in add.inputs if name != conv.name)
    stored = {_stored(graph, name) for name in (conv.name, shortcut, add.name, prelu.name)}
    return (shortcut, prelu) if len(stored) == 1 and not graph.codings[conv.name].is_narrow else (None, None)


def _only_reader(readers: dict[str, list[Layer]], row: Layer, kind: Kind) -> Layer | None:
    """The row that reads `row`, if there is just one and it is of this kind."""
    found = readers[row.name]
    return found[0] if len(found) == 1 and found[0].kind is kind else None


def _stored(graph: Graph[FoldedInteger], name: str) -> tuple[float, int, int, int]:
    coding = graph.codings[name]
    return float(coding.step), coding.zero, coding.low, coding.high


def thresholds(graph: Graph[FoldedInteger], row: Layer) -> Int32:
    """Return each channel's smallest stored value that a recode layer maps to one, int32[C], or 256 if none does.

    The thresholds are found by applying the reference implementation to all 256 values.
    """
    coding = graph.codings[row.name]
    threshold_C = graph.thresholds_C.get(row.name)
    every_VC = np.arange(MAX_STORED + 1, dtype=np.uint8)[:, None].repeat(row.out_shape[0], axis=1)
    ones_VC = recode(every_VC, graph.coding_in(row), coding, threshold_C) == coding.high
    return (MAX_STORED + 1 - ones_VC.sum(axis=0)).astype(np.int32)


class _Body:
    """Collects the nodes of one function."""

    def __init__(self) -> None:
        self.nodes: list[NodeProto] = []

    def node(self, operator: str, inputs: list[str], output: str, *, domain: str = "", **attributes: Any) -> str:
        self.nodes.append(helper.make_node(operator, inputs, [output], domain=domain, **attributes))
        return output

    def referring(self, operator: str, inputs: list[str], output: str, *, domain: str = "", **names: str) -> str:
        """Append a node whose attributes refer to the function's attributes with these names."""
        self.node(operator, inputs, output, domain=domain)
        for name, of in names.items():
            self.nodes[-1].attribute.append(AttributeProto(name=name, ref_attr_name=of, type=ATTRIBUTES[of]))
        return output

    def constant(self, name: str, values: Any) -> str:
        return self.node("Constant", [], name, value=numpy_helper.from_array(np.asarray(values), name))

    def function(self, name: str, inputs: tuple[str, ...]) -> FunctionProto:
        """The function, with one output y."""
        imports = [helper.make_opsetid("", OPSET), helper.make_opsetid(operators.DOMAIN, operators.VERSION)]
        return helper.make_function(
            operators.DOMAIN, name, list(inputs), ["y"], self.nodes, imports, attributes=list(ATTRIBUTES)
        )


def _binary_conv() -> FunctionProto:
    """Define `BinaryConv`: binarize x, convolve it, and requantize to [low, high]."""
    body = _Body()
    node = body.node
    constant = body.constant
    referring = body.referring
    zero = constant("zero", np.uint8(0))
    one = _level(body, "levels")
    reached = node("GreaterOrEqual", [node("Cast", ["x"], "values", to=TensorProto.INT32), "threshold"], "reached")
    bits = node("Where", [reached, one, zero], "bits")
    padded = node("Pad", [bits, "pads", zero], "padded")
    planes = node("Transpose", [padded], "planes", perm=_TO_NCHW)
    below = node("Sub", ["levels_wide", constant("unit", np.int64(1))], "levels_less")
    x_zero = node("Cast", [below], "x_zero_point", to=TensorProto.UINT8)
    weight = _weight(body)
    weight_zero = node("Cast", [node("Sub", ["bias", "bias"], "zeros")], "weight_zero", to=TensorProto.INT8)
    inputs = [planes, "x_scale", x_zero, weight, "weight_scale", weight_zero]
    stored = referring("QLinearConv", [*inputs, "y_scale", "y_zero_point", "bias"], "stored", strides="strides")
    clipped = node("Clip", [stored, _level(body, "low"), _level(body, "high")], "clipped")
    node("Transpose", [clipped], "y", perm=_TO_NHWC)
    return body.function(operators.BINARY_CONV, CONV_INPUTS)


def _binary_residual() -> FunctionProto:
    """Define `BinaryResidual`: `BinaryConv`, the shortcut and a PReLU with shifts, all with one step and zero point."""
    body = _Body()
    node = body.node
    coding = ["y_scale", "y_zero_point"]
    conv = body.referring(
        operators.BINARY_CONV,
        list(CONV_INPUTS),
        "conv",
        domain=operators.DOMAIN,
        **{name: name for name in ATTRIBUTES},
    )
    branches = [node("DequantizeLinear", [x, *coding], f"{x}_values") for x in (conv, "shortcut")]
    total = node("QuantizeLinear", [node("Add", branches, "sum"), *coding], "total")
    values = node("DequantizeLinear", [total, *coding], "total_values")
    bent = node("PRelu", [node("Sub", [values, "shift_in"], "shifted"), "slope"], "bent")
    node("QuantizeLinear", [node("Add", [bent, "shift_out"], "result"), *coding], "y")
    return body.function(operators.BINARY_RESIDUAL, RESIDUAL_INPUTS)


def _level(body: _Body, attribute: str) -> str:
    """An attribute as a uint8 scalar; as int64 it is `<attribute>_wide`."""
    wide = body.referring("Constant", [], f"{attribute}_wide", value_int=attribute)
    return body.node("Cast", [wide], f"{attribute}_level", to=TensorProto.UINT8)


def _weight(body: _Body) -> str:
    """Unpack the weight bits to int8[O, C, K, K] of −1 and 1, using a lookup table."""
    table = np.where((np.arange(256)[:, None] >> np.arange(8)) & 1, 1, -1).astype(np.int8)
    index = body.node("Cast", ["weight"], "weight_index", to=TensorProto.INT32)
    codes = body.node("Gather", [body.constant("table", table), index], "weight_codes")
    return body.node("Reshape", [codes, "weight_shape"], "weight_OCKK")


BINARY_CONV: Final = _binary_conv()
BINARY_RESIDUAL: Final = _binary_residual()
FUNCTIONS: Final = {function.name: function for function in (BINARY_CONV, BINARY_RESIDUAL)}
"""The only functions that a model may contain, with exactly these definitions."""
