"""Mends what earlier releases wrote against the ONNX specification, without changing what a file computes.

They appended metadata keys that a file had already, and gave `QLinearConv` one zero point beside a scale for each
channel. Stored files are named by their digests, so they stay as they are, and are mended on their way out.
They then also lose the centres that only agents without regions need (`protocol.classifier.confidence`).
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from bitfleet.protocol.classifier.confidence import file_without_centres
from bitfleet.protocol.operators.onnx_file import (
    GRAPH_FIELD,
    INITIALIZER_FIELD,
    INT8,
    METADATA_FIELD,
    NODE_FIELD,
    Bytes,
    Fields,
    Model,
    Node,
    Tensor,
    attribute,
    encode_field,
    graph_fields,
    metadata,
    metadata_fields,
    walk_fields,
    without_metadata,
)

WEIGHT_ZERO: Final = "weight_zero"
"""The zero point of all weights, where an operator takes a single one."""
_FUNCTION: Final = 25
_FUNCTION_NODE: Final = 7
_SCALE_INPUT: Final = 4
_ZERO_INPUT: Final = 5


def weight_zeros(channels: int) -> str:
    """Name the constant with a zero point for each channel. Layers of one width share it."""
    return f"{WEIGHT_ZERO}/{channels}"


def mended(model: bytes) -> bytes:
    """Return a file of ours as it may leave bitfleet. An unreadable one is returned unchanged."""
    try:
        return file_without_centres(made_valid(model))
    except (ValueError, LookupError):
        return model


def made_valid(model: bytes) -> bytes:
    """Return a file of ours as the specification demands. A valid or unreadable one is returned unchanged."""
    try:
        return _with_unique_keys(_with_mended_functions(_with_zeros_by_channel(model)))
    except (ValueError, LookupError):
        return model


def _with_unique_keys(model: bytes) -> bytes:
    """The last value of a key is the one that readers have used."""
    entries = metadata(model)
    if len(entries) == len(Fields(model).messages[METADATA_FIELD]):
        return model
    return b"".join([without_metadata(model, entries.keys()), *metadata_fields(entries)])


def _with_zeros_by_channel(model: bytes) -> bytes:
    graph = Model(model)
    channels = {
        node.outputs[0]: graph.constants[node.inputs[_SCALE_INPUT]].shape[0]
        for node in graph.nodes
        if node.operator == "QLinearConv" and node.inputs[_ZERO_INPUT] == WEIGHT_ZERO
    }
    if not channels:
        return model
    is_still_read = any(WEIGHT_ZERO in node.inputs and node.outputs[0] not in channels for node in graph.nodes)
    parts: list[Bytes] = []
    for number, value, raw in walk_fields(b"".join(Fields(model).messages[GRAPH_FIELD])):
        if (
            number == NODE_FIELD
            and not isinstance(value, int)
            and (width := channels.get(Node.parse(value).outputs[0]))
        ):
            parts.append(encode_field(NODE_FIELD, b"".join(_with_zero_point(value, weight_zeros(width)))))
        elif (
            number != INITIALIZER_FIELD
            or isinstance(value, int)
            or is_still_read
            or Tensor.parse(value).name != WEIGHT_ZERO
        ):
            parts.append(raw)
    zeros = (Tensor.of(weight_zeros(width), np.zeros(width, np.int8)) for width in sorted(set(channels.values())))
    others = [raw for number, _, raw in walk_fields(model) if number != GRAPH_FIELD]
    return b"".join([*others, encode_field(GRAPH_FIELD, b"".join([*parts, *graph_fields((), zeros)]))])


def _with_zero_point(node: Bytes, name: str) -> Iterator[Bytes]:
    single = encode_field(1, WEIGHT_ZERO.encode())
    for _, _, raw in walk_fields(node):
        yield encode_field(1, name.encode()) if raw == single else raw


def _with_mended_functions(model: bytes) -> bytes:
    """Give the definition of `BinaryConv` the nodes that `export.passes.binary` writes."""
    nodes = (
        each for function in Fields(model).messages[_FUNCTION] for each in Fields(function).messages[_FUNCTION_NODE]
    )
    if not any(map(_is_single_zero, nodes)):
        return model
    parts: list[Bytes] = []
    for number, value, raw in walk_fields(model):
        if number == _FUNCTION and not isinstance(value, int):
            parts.append(encode_field(_FUNCTION, b"".join(_mended_function(value))))
        else:
            parts.append(raw)
    return b"".join(parts)


def _mended_function(function: Bytes) -> Iterator[Bytes]:
    for number, value, raw in walk_fields(function):
        if number == _FUNCTION_NODE and not isinstance(value, int) and _is_single_zero(value):
            yield _function_node("Sub", ["bias", "bias"], "zeros")
            yield _function_node("Cast", ["zeros"], WEIGHT_ZERO, encode_field(5, attribute("to", INT8)))
        else:
            yield raw


def _is_single_zero(data: Bytes) -> bool:
    node = Node.parse(data)
    return node.operator == "Constant" and node.outputs == [WEIGHT_ZERO]


def _function_node(operator: str, inputs: list[str], output: str, attributes: bytes = b"") -> bytes:
    """Unlike `Node.serialized`, this leaves the node without a name."""
    texts = [*((1, name) for name in inputs), (2, output), (4, operator), (7, "")]
    return encode_field(
        _FUNCTION_NODE, b"".join(encode_field(number, text.encode()) for number, text in texts) + attributes
    )
