"""Assemble nodes and constants into an ONNX file, pack its weights and attach metadata.

Every weight integer is stored at its true width, decoded by plain operators when the model is loaded:

    4 bits     an INT4 initializer and a Cast to int8, if the grid fits it
    1, 2 bits  bytes of 8 or 4 codes, and a table from each byte to its int8 values:
               Gather(int8[256, codes per byte], Cast(bytes)) and Reshape
    3, 5–7     planes of 4, 2 and 1 bits, each through its own table, added

The table holds the grid, so any grid works: nested codes (−15, −13 … 15 at 4 bits) pass through it too. If codes do not
fill whole bytes, a Slice drops the padding. ONNX Runtime folds the constant nodes at load time, so it runs the plain
int8 graph, and only the file is smaller. DequantizeLinear of INT4 straight into a Conv would run at half the speed of
fp32 and is never written.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

import numpy as np
import numpy.typing as npt
import onnx
from google.protobuf.message import DecodeError  # type: ignore[import-untyped]
from onnx import (
    FunctionProto,
    GraphProto,
    ModelProto,
    NodeProto,
    TensorProto,
    ValueInfoProto,
    helper,
    inliner,
    numpy_helper,
    shape_inference,
)

from bitfleet.common.spelling import spell
from bitfleet.export.errors import ExportError
from bitfleet.protocol import operators
from bitfleet.protocol.classifier.metadata import PREFIX, without_prefix
from bitfleet.protocol.codec.layout import MAGIC as WEIGHTS
from bitfleet.protocol.model.architecture import INPUT, Architecture
from bitfleet.protocol.model.nested import MAGIC as NESTED
from bitfleet.protocol.model.precision import Int8, Precision
from bitfleet.protocol.model.weights import PLANES, Grid, grid_of
from bitfleet.protocol.operators import onnx_file

# --- Shapes that the definitions of ONNX's operators demand, and its own checker leaves out ---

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


# --- Writing ---

OPSET: Final = 21
"""The first opset with INT4."""
RUNTIME: Final = "1.20"
"""The oldest ONNX Runtime that loads our models, except at the weight widths below."""
RUNTIME_FOR_BITS: Final = {3: "1.21", 4: "1.23", 5: "1.21", 6: "1.21", 7: "1.21"}
"""The oldest versions that can add int8 planes or cast INT4."""
IR_VERSION: Final = 10
"""The file format that came with opset 21."""

PICTURES: Final = "pictures"
LOGITS: Final = "logits"
BATCH: Final = "N"


class Writer:
    """Collects a model's nodes and constants. Each layer's output is named after the layer."""

    def __init__(self) -> None:
        self._nodes: list[NodeProto] = []
        self._constants: dict[str, TensorProto] = {}
        self._functions: dict[str, FunctionProto] = {}
        self._known: list[ValueInfoProto] = []

    def constant(self, name: str, values: npt.ArrayLike) -> str:
        """Store a constant once; returns its name."""
        if name not in self._constants:
            self._constants[name] = numpy_helper.from_array(np.asarray(values), name)
        return name

    def node(self, operator: str, inputs: Sequence[str], output: str, **attributes: Any) -> str:
        """Append a node that is named after its single output, and return that name."""
        self._nodes.append(helper.make_node(operator, list(inputs), [output], name=output, **attributes))
        return output

    def call(self, function: FunctionProto, inputs: Sequence[str], output: str, **attributes: Any) -> str:
        """Append a call to a function and include the function in the model."""
        self.define(function)
        return self.node(function.name, inputs, output, domain=function.domain, **attributes)

    def define(self, function: FunctionProto) -> None:
        """Include a function in the model, unless it is already there."""
        self._functions.setdefault(function.name, function)

    def declare(self, name: str, shape: Sequence[int]) -> str:
        """Declare a value as uint8[N, …shape] and return its name. Runtimes cannot infer this for our operators."""
        self._known.append(helper.make_tensor_value_info(name, TensorProto.UINT8, [BATCH, *shape]))
        return name

    def model(self, architecture: Architecture) -> ModelProto:
        """The finished model, from uint8 pictures [N, C, H, W] to float32 logits [N, classes]."""
        pictures = helper.make_tensor_value_info(PICTURES, TensorProto.UINT8, [BATCH, *architecture.input_shape])
        logits = helper.make_tensor_value_info(LOGITS, TensorProto.FLOAT, [BATCH, architecture.classes])
        constants = list(self._constants.values())
        graph = helper.make_graph(
            self._nodes, "bitfleet", [pictures], [logits], constants, value_info=self._known or None
        )
        opsets = [helper.make_opsetid("", OPSET)]
        opsets += [helper.make_opsetid(operators.DOMAIN, operators.VERSION)] if self._functions else []
        return helper.make_model(
            graph,
            opset_imports=opsets,
            ir_version=IR_VERSION,
            producer_name="bitfleet",
            functions=list(self._functions.values()),
        )


def value_name(architecture: Architecture, layer: str) -> str:
    """Return the graph name of a layer's output. Only the model's input and output differ from the layer name."""
    if layer == INPUT:
        return PICTURES
    return LOGITS if layer == architecture.layers[-1].name else layer


def pack_weights(model: ModelProto, architecture: Architecture, precision: Precision) -> ModelProto:
    """Return a copy of the model in which all weights below 8 bits are packed.

    Raises:
        ExportError: a weight is not int8 of its width's grid.
    """
    packed = ModelProto()
    packed.CopyFrom(model)
    packer = _Packer(packed)
    for layer in architecture.layers:
        of_bits = f"{layer.name}.threshold" in packer.constants  # binary convolutions are already packed
        if layer.weight_shape is not None and precision.bits_of(pinned=layer.pinned) < 8 and not of_bits:
            packer.pack(f"{layer.name}.weight", grid_of(architecture, layer, precision))
    packer.finish()
    return packed


class _Packer:
    """Swaps initializers of one graph for packed ones and collects the nodes that decode them."""

    def __init__(self, model: ModelProto) -> None:
        self.graph = model.graph
        self.constants = {item.name: item for item in model.graph.initializer}
        self.nodes: list[NodeProto] = []

    def pack(self, name: str, grid: Grid) -> None:
        codes_OX = numpy_helper.to_array(self.constants.pop(name))
        if codes_OX.dtype != np.int8 or not grid.holds(codes_OX):
            raise ExportError(f"{name}: expected int8 codes of {grid.bits} bits")
        if grid.is_int4:
            self._pack_int4(name, codes_OX, grid)
        else:
            self._pack_planes(name, codes_OX, grid)

    def finish(self) -> None:
        """Insert the decoding nodes at the front, because ONNX requires topological order."""
        nodes = [*self.nodes, *self.graph.node]
        del self.graph.node[:]
        del self.graph.initializer[:]
        self.graph.node.extend(nodes)
        self.graph.initializer.extend(self.constants.values())

    def _pack_int4(self, name: str, codes_OX: Int8, grid: Grid) -> None:
        (nibbles,) = grid.stored(codes_OX)
        stored = f"{name}/int4"
        self.constants[stored] = helper.make_tensor(stored, TensorProto.INT4, codes_OX.shape, nibbles, raw=True)
        self._node("Cast", [stored], name, to=TensorProto.INT8)

    def _pack_planes(self, name: str, codes_OX: Int8, grid: Grid) -> None:
        shape = self._constant(f"shape/{'x'.join(map(str, codes_OX.shape))}", np.array(codes_OX.shape, np.int64))
        planes = [
            self._plane(f"{name}/{shift}", data, codes_OX.size, width, self._table(grid, shift, width), shape)
            for shift, width, data in zip(grid.shifts, PLANES[grid.bits], grid.stored(codes_OX), strict=True)
        ]
        total = planes[0]
        for number, plane in enumerate(planes[1:]):
            total = self._node("Add", [total, plane], f"{name}/sum{number}")
        self.nodes[-1].output[0] = name  # the last node takes over the weight's name

    def _plane(self, name: str, data: bytes, count: int, width: int, table: str, shape: str) -> str:
        """Store `count` digits of `width` bits and decode them to int8 of the weight's shape."""
        stored = self._constant(f"{name}/bytes", np.frombuffer(data, np.uint8))
        index = self._node("Cast", [stored], f"{name}/index", to=TensorProto.INT32)
        groups = self._node("Gather", [table, index], f"{name}/groups")
        if count * width % 8:
            row = self._node("Reshape", [groups, self._constant("shape/row", np.array([-1]))], f"{name}/row")
            ends = [self._constant(f"count/{end}", np.array([end])) for end in (0, count)]
            groups = self._node("Slice", [row, *ends], f"{name}/whole")
        return self._node("Reshape", [groups, shape], f"{name}/codes")

    def _table(self, grid: Grid, shift: int, width: int) -> str:
        """Store the table from bytes to weights, int8[256, 8 / width]. All layers with the same grid share it."""
        digits = (np.arange(256)[:, None] >> np.arange(0, 8, width)) & ((1 << width) - 1)
        values = (digits << shift) * grid.spacing
        if shift == 0:  # the lowest plane carries the offset of the whole code
            values = values - grid.largest
        return self._constant(f"table/{grid.bits}bits/plane{shift}", values.astype(np.int8))

    def _constant(self, name: str, values: npt.NDArray[Any]) -> str:
        self.constants.setdefault(name, numpy_helper.from_array(values, name))
        return name

    def _node(self, operator: str, inputs: list[str], output: str, **attributes: Any) -> str:
        """Append an unnamed node. In small networks, node names would take more space than the weights."""
        self.nodes.append(helper.make_node(operator, inputs, [output], **attributes))
        return output


def serialize(model: ModelProto) -> bytes:
    """Serialize a model deterministically."""
    return model.SerializeToString(deterministic=True)


def parse(data: bytes) -> ModelProto:
    """Parse an ONNX file.

    Raises:
        ExportError: the data is not an ONNX model.
    """
    if data.startswith(WEIGHTS) and not data.startswith(NESTED):
        raise ExportError(f"this holds weights, not a model: convert it with '{spell('build --weights')}'")
    model = ModelProto()
    try:
        model.ParseFromString(data)
    except DecodeError as error:
        raise ExportError(f"{len(data)} bytes are not an ONNX file, or the file is truncated: {error}") from error
    if not model.HasField("graph"):
        raise ExportError(f"{len(data)} bytes are not an ONNX file: they hold no graph")
    return model


def check_valid(model: bytes) -> None:
    """Run onnx's own checker on a file's bytes, shape inference included, and then our check of shapes.

    Raises:
        ExportError: the model is invalid.
    """
    try:
        onnx.checker.check_model(model, full_check=True)
    except (onnx.checker.ValidationError, onnx.shape_inference.InferenceError) as error:
        message = str(error).strip() or type(error).__name__
        raise ExportError(f"not a valid ONNX model: {message.splitlines()[0]}") from error
    except ValueError as error:  # an unknown type number, or a damaged name that the checker cannot quote as text
        raise ExportError(f"not a valid ONNX model: {str(error)[:200]!r}") from error
    if fault := next(shape_faults(parse(model)), ""):
        raise ExportError(f"not a valid ONNX model: {fault}")


def valid_file(model: ModelProto) -> bytes:
    """Serialize a model and validate it with `check_valid`."""
    data = serialize(model)
    check_valid(data)
    return data


def attach_metadata(model: bytes, metadata: Mapping[str, str], doc_string: str = "") -> bytes:
    """Append `metadata` to a model file, sorted by key so that equal models give equal bytes.

    A key that the file has already is replaced, because ONNX allows it only once.

    The graph is not touched, so earlier checks remain valid. Concatenated Protocol Buffers messages are merged when
    read (see "Last One Wins" in the encoding guide), so the weights need not be serialized again.

    Raises:
        ExportError: a value is not a string.
    """
    for key, value in metadata.items():
        if not isinstance(value, str):
            raise ExportError(f"metadata {key} = {value!r}: expected a string")
    label = ModelProto(doc_string=doc_string or None)
    entries = {f"{PREFIX}{key}": metadata[key] for key in sorted(metadata)}
    helper.set_model_props(label, entries)
    return onnx_file.without_metadata(model, entries) + serialize(label)


def read_metadata(model: ModelProto) -> dict[str, str]:
    """Return the entries that `attach_metadata` wrote. Files from other tools have none."""
    return without_prefix({item.key: item.value for item in model.metadata_props})
