"""Read, edit and write ONNX files without the onnx package, which is not installed on devices.

A Protocol Buffers message is a sequence of fields. Each has a tag (8 × field number + wire type) and a value, which for
wire type 2 starts with its length. Fields that are not edited are copied verbatim.

Readers merge repeated graph messages, so bytes appended to a file can extend its graph.
"""

from collections import defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.wire.reader import varint

Bytes = bytes | memoryview

_NUMBER = 0
_BYTES = 2
_FIXED: Final = {1: 8, 5: 4}
_IR_VERSION = 1
_PRODUCER = 2
GRAPH_FIELD = 7
_OPSET = 8
METADATA_FIELD = 14
NODE_FIELD = 1
INITIALIZER_FIELD = 5
_INPUT = 11
_OUTPUT = 12
_VALUE = 13
FLOAT = 1
UINT8 = 2
INT8 = 3
INT32 = 6
INT64 = 7
INT4 = 22
"""ONNX element types."""
_DTYPES: Final = {FLOAT: "<f4", UINT8: "|u1", INT8: "|i1", INT32: "<i4", INT64: "<i8"}
_KINDS: Final = {dtype: kind for kind, dtype in _DTYPES.items()}


@dataclass
class Node:
    """A graph node. `attributes` holds serialized messages."""

    operator: str
    inputs: list[str]
    outputs: list[str]
    domain: str = ""
    attributes: list[Bytes] = field(default_factory=list)

    @classmethod
    def parse(cls, data: Bytes) -> Self:
        fields = Fields(data)
        return cls(fields.text(4), fields.texts(1), fields.texts(2), fields.text(7), fields.messages[5])

    def serialized(self) -> bytes:
        texts = [(1, name) for name in self.inputs] + [(2, name) for name in self.outputs]
        texts += [(3, self.outputs[0]), (4, self.operator)]
        parts = [encode_field(number, text.encode()) for number, text in texts]
        return b"".join(
            [*parts, *(encode_field(5, each) for each in self.attributes), encode_field(7, self.domain.encode())]
        )

    def has(self, attribute: str) -> bool:
        return any(attribute in Fields(each).texts(1) for each in self.attributes)


@dataclass
class Tensor:
    """A constant. One that was parsed from a file keeps its original message in `data`."""

    name: str
    kind: int
    shape: list[int]
    raw: Bytes
    data: Bytes = b""

    @classmethod
    def parse(cls, data: Bytes) -> Self:
        """Parse a tensor. `raw` is empty unless its elements are stored as raw data."""
        fields = Fields(data)
        return cls(fields.text(8), sum(fields.numbers[2]), fields.numbers[1], next(iter(fields.messages[9]), b""), data)

    @classmethod
    def of(cls, name: str, values: npt.NDArray[Any]) -> Self:
        return cls(name, _KINDS[values.dtype.str], list(values.shape), values.tobytes())

    def array(self) -> npt.NDArray[Any]:
        """Return the raw elements, with INT4 as int8."""
        if self.kind != INT4:
            return np.frombuffer(self.raw, _DTYPES[self.kind]).reshape(self.shape)
        pairs = np.frombuffer(self.raw, np.int8)
        return (np.stack([pairs << 4, pairs], axis=1) >> 4).ravel()[: np.prod(self.shape)].reshape(self.shape)

    def parts(self) -> Iterator[Bytes]:
        """Yield the serialized message in pieces."""
        if self.data:
            yield self.data
            return
        for size in self.shape:
            yield _number(1, size)
        yield _number(2, self.kind) + encode_field(8, self.name.encode())
        yield _tag(9, _BYTES) + varint(len(self.raw))
        yield self.raw


class Model:
    """An ONNX file with an editable graph.

    Attributes:
        nodes: in the order of computation.
        constants: by name.
        inputs: the names of the graph's inputs; likewise `outputs`.
    """

    def __init__(self, data: bytes) -> None:
        self._data = data
        graphs = Fields(data).messages[GRAPH_FIELD]
        self._graph = graphs[0] if len(graphs) == 1 else b"".join(graphs)  # graphs are large, so avoid a copy
        parts = Fields(self._graph).messages
        self.nodes = [Node.parse(each) for each in parts[NODE_FIELD]]
        self.constants = {each.name: each for each in map(Tensor.parse, parts[INITIALIZER_FIELD])}
        self.inputs = [name for each in parts[_INPUT] for name in Fields(each).texts(1)]
        self.outputs = [name for each in parts[_OUTPUT] for name in Fields(each).texts(1)]

    def serialized(self, domain: str, pictures: Iterable[str]) -> bytes:
        """Serialize the edited file, importing version 1 of `domain` and declaring `pictures` as 4-D uint8 values."""
        parts = graph_fields(self.nodes, self.constants.values())
        shape = encode_field(1, b"") * 4
        kind = encode_field(2, encode_field(1, _number(1, UINT8) + encode_field(2, shape)))
        parts += [encode_field(_VALUE, encode_field(1, name.encode()) + kind) for name in pictures]
        parts += [raw for number, _, raw in walk_fields(self._graph) if number not in {NODE_FIELD, INITIALIZER_FIELD}]
        head = _tag(GRAPH_FIELD, _BYTES) + varint(sum(map(len, parts)))
        imported = encode_field(_OPSET, encode_field(1, domain.encode()) + _number(2, 1))
        others = [raw for number, _, raw in walk_fields(self._data) if number != GRAPH_FIELD]
        return b"".join([*others, imported, head, *parts])


def new_model(
    nodes: Iterable[Node],
    constants: Iterable[Tensor],
    ends: Sequence[bytes],
    facts: Mapping[str, str],
    *,
    opset: int,
    ir_version: int,
) -> bytes:
    """Serialize a file with the metadata `facts`. `ends` are from `declared`: the input, and then the outputs."""
    parts = [*graph_fields(nodes, constants), encode_field(2, b"bitfleet"), encode_field(_INPUT, ends[0])]
    parts += [encode_field(_OUTPUT, each) for each in ends[1:]]
    head = [
        _number(_IR_VERSION, ir_version),
        encode_field(_PRODUCER, b"bitfleet"),
        encode_field(_OPSET, _number(2, opset)),
    ]
    head += metadata_fields(facts)
    return b"".join([*head, _tag(GRAPH_FIELD, _BYTES), varint(sum(map(len, parts))), *parts])


def declared(name: str, kind: int, shape: Iterable[int | str]) -> bytes:
    """Encode a value's type. A size that is a name is free."""
    sizes = (
        encode_field(1, _number(1, size) if isinstance(size, int) else encode_field(2, size.encode())) for size in shape
    )
    return encode_field(1, name.encode()) + encode_field(
        2, encode_field(1, _number(1, kind) + encode_field(2, b"".join(sizes)))
    )


def attribute(name: str, value: int | Sequence[int]) -> bytes:
    """Encode an attribute of the type INT or INTS. Its numbers must not be negative."""
    if isinstance(value, int):
        return encode_field(1, name.encode()) + _number(3, value) + _number(20, 2)
    return encode_field(1, name.encode()) + b"".join(_number(8, each) for each in value) + _number(20, 7)


def with_suffix(attribute: Bytes, suffix: str) -> bytes:
    """Lengthen an attribute's name."""
    name = Fields(attribute).text(1) + suffix
    return b"".join(
        [encode_field(1, name.encode()), *(raw for number, _, raw in walk_fields(attribute) if number != 1)]
    )


def with_output(model: bytes, name: str, kind: int) -> bytes:
    """Expose the intermediate value `name`, with element type `kind`, as an additional output."""
    value = encode_field(1, name.encode()) + encode_field(2, encode_field(1, _number(1, kind)))
    return b"".join([model, encode_field(GRAPH_FIELD, encode_field(_OUTPUT, value))])  # the model may be a mapped file


def with_activations(model: bytes, layer: str, precision: Precision) -> bytes:
    """Expose a layer's output, in the type that a model of this precision stores it in."""
    return with_output(model, layer, FLOAT if precision.is_float else UINT8)


def edited(model: bytes, constants: Iterable[Tensor], facts: Mapping[str, str]) -> bytes:
    """Replace the constants of these names, and all metadata."""
    new = {constant.name: constant for constant in constants}
    graph: list[Bytes] = []
    for number, value, raw in walk_fields(b"".join(Fields(model).messages[GRAPH_FIELD])):
        name = Tensor.parse(value).name if number == INITIALIZER_FIELD and not isinstance(value, int) else ""
        graph += graph_fields((), [new[name]]) if name in new else [raw]
    others = [raw for number, _, raw in walk_fields(model) if number not in {GRAPH_FIELD, METADATA_FIELD}]
    pairs = metadata_fields(facts)
    return b"".join([*others, _tag(GRAPH_FIELD, _BYTES), varint(sum(map(len, graph))), *graph, *pairs])


def metadata(model: bytes) -> dict[str, str]:
    return {pair.text(1): pair.text(2) for pair in map(Fields, Fields(model).messages[METADATA_FIELD])}


def without_metadata(model: bytes, keys: Container[str]) -> bytes:
    """Remove these entries of the metadata. The rest keeps its bytes."""
    fields = list(walk_fields(model))
    kept = [
        raw
        for number, value, raw in fields
        if number != METADATA_FIELD or isinstance(value, int) or Fields(value).text(1) not in keys
    ]
    return model if len(kept) == len(fields) else b"".join(kept)


def producer_and_domains(model: bytes) -> tuple[str, set[str]]:
    """Return the program that wrote a file, and the operator sets that it imports."""
    fields = Fields(model)
    return fields.text(_PRODUCER), {Fields(opset).text(1) for opset in fields.messages[_OPSET]}


def metadata_fields(entries: Mapping[str, str]) -> list[bytes]:
    pairs = (encode_field(1, key.encode()) + encode_field(2, text.encode()) for key, text in entries.items())
    return [encode_field(METADATA_FIELD, pair) for pair in pairs]


def graph_fields(nodes: Iterable[Node], constants: Iterable[Tensor]) -> list[Bytes]:
    parts: list[Bytes] = [encode_field(NODE_FIELD, node.serialized()) for node in nodes]
    for constant in constants:
        pieces = list(constant.parts())
        parts += [_tag(INITIALIZER_FIELD, _BYTES) + varint(sum(map(len, pieces))), *pieces]
    return parts


class Fields:
    """A message's values by field number: varints in `numbers`, and all others in `messages`."""

    def __init__(self, data: Bytes) -> None:
        self.numbers = defaultdict[int, list[int]](list)
        self.messages = defaultdict[int, list[Bytes]](list)
        for number, value, _ in walk_fields(data):
            if isinstance(value, int):
                self.numbers[number].append(value)
            else:
                self.messages[number].append(value)

    def texts(self, number: int) -> list[str]:
        return [str(value, "utf-8") for value in self.messages[number]]

    def text(self, number: int) -> str:
        return "".join(self.texts(number))


def walk_fields(data: Bytes) -> Iterator[tuple[int, int | memoryview, memoryview]]:
    """Yield each field's number, its value, and its bytes including the tag."""
    view = memoryview(data)
    at = 0
    while at < len(view):
        begin = at
        tag, at = _read_varint(view, at)
        if tag % 8 == _NUMBER:
            value, at = _read_varint(view, at)
            yield tag // 8, value, view[begin:at]
            continue
        size, at = _read_varint(view, at) if tag % 8 == _BYTES else (_FIXED[tag % 8], at)
        at += size
        if at > len(view):
            raise ValueError("a field ends beyond its message")
        yield tag // 8, view[at - size : at], view[begin:at]


def _read_varint(data: memoryview, at: int) -> tuple[int, int]:
    """Return the varint at `at` and the offset after it."""
    value = shift = 0
    while True:
        byte = data[at]
        at += 1
        value |= (byte & 127) << shift
        shift += 7
        if byte < 128:
            return value, at


def _tag(number: int, kind: int) -> bytes:
    return varint(8 * number + kind)


def _number(number: int, value: int) -> bytes:
    return _tag(number, _NUMBER) + varint(value)


def encode_field(number: int, value: Bytes) -> bytes:
    return b"".join([_tag(number, _BYTES), varint(len(value)), value])


# --- Values from inside the Scan that runs a transformer on each picture ---

_SCAN = "Scan"
_BODY = 6
"""The field of an attribute that holds a graph."""


def with_last_values(file: bytes, operators: Sequence[str]) -> bytes:
    """Add an output for each operator, named after it: the float result of its last node, for each picture.

    Raises ValueError or LookupError if the file has no Scan with these operators.
    """
    model = Model(file)
    (scan,) = (node for node in model.nodes if node.operator == _SCAN)
    (at,) = (at for at, attribute in enumerate(scan.attributes) if Fields(attribute).messages[_BODY])
    (body,) = Fields(scan.attributes[at]).messages[_BODY]
    last = {node.operator: node.outputs[0] for node in map(Node.parse, Fields(body).messages[NODE_FIELD])}
    is_float = encode_field(2, encode_field(1, _number(1, FLOAT)))
    outputs = b"".join(encode_field(_OUTPUT, encode_field(1, last[name].encode()) + is_float) for name in operators)
    scan.attributes[at] = bytes(scan.attributes[at]) + encode_field(_BODY, outputs)  # readers merge repeated messages
    scan.outputs += operators
    edited = model.serialized("bitfleet.unused", ())
    for name in operators:
        edited = with_output(edited, name, FLOAT)
    return edited
