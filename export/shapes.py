"""Checks what the definitions of ONNX's operators demand of their inputs' shapes, and its own checker leaves out."""

from collections.abc import Iterator, Mapping
from typing import Final

from onnx import GraphProto, ModelProto, NodeProto, inliner, shape_inference

Shapes = Mapping[str, tuple[int, ...]]

_SCALARS: Final = {"Clip": (1, 2), "Pad": (2,), "QLinearConv": (1, 2, 6, 7), "ConvInteger": (2,)}
"""By operator, the positions of the inputs that must have no axis."""
_PAIRS: Final = {"QLinearConv": (1, 4, 6), "QLinearMatMul": (1, 4, 6), "QuantizeLinear": (1,), "DequantizeLinear": (1,)}
"""The positions of scales. Each is followed by its zero point, which must have the same shape."""
_BY_CHANNEL: Final = {"QLinearConv": (4, 8)}
"""The positions of the weights' scale and of the bias. Unless the scale is a scalar, both have one for each channel."""


def shape_faults(model: ModelProto) -> Iterator[str]:
    """Describe each input of a wrong shape, also inside functions and subgraphs."""
    if model.functions:  # their inputs have shapes only where they are called
        model = shape_inference.infer_shapes(inliner.inline_local_functions(model))
    return _faults_of_graph(model.graph, {})


def _faults_of_graph(graph: GraphProto, outer: Shapes) -> Iterator[str]:
    types = {value.name: value.type.tensor_type for value in graph.value_info}
    inferred = {
        name: tuple(dim.dim_value for dim in kind.shape.dim) for name, kind in types.items() if kind.HasField("shape")
    }
    shapes = {**outer, **inferred, **{constant.name: tuple(constant.dims) for constant in graph.initializer}}
    for node in graph.node:
        for fault in _faults_of_node(node, shapes):
            yield f"{node.op_type} {node.output[0]}: {fault}"
        for attribute in node.attribute:
            if attribute.HasField("g"):
                yield from _faults_of_graph(attribute.g, shapes)


def _faults_of_node(node: NodeProto, shapes: Shapes) -> Iterator[str]:
    known = {at: list(shapes[name]) for at, name in enumerate(node.input) if name in shapes}
    for at in _SCALARS.get(node.op_type, ()):
        if known.get(at):
            yield f"{node.input[at]} has the shape {known[at]}: expected a scalar"
    for at in _PAIRS.get(node.op_type, ()):
        if at in known and known.get(at + 1, known[at]) != known[at]:
            yield f"its zero point has the shape {known[at + 1]}: expected its scale's, {known[at]}"
    if node.op_type in _BY_CHANNEL:
        scale, bias = map(known.get, _BY_CHANNEL[node.op_type])
        if scale and bias and scale != bias:
            yield f"its scales have the shape {scale}: expected its bias's, {bias}"
