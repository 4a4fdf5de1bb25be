"""Read an ONNX ResNet18 by following its graph, because PyTorch's exporters do not preserve names.

    picture ─ Conv ─ norm ─ Relu (─ MaxPool) ─ blocks ─ GlobalAveragePool ─ Flatten ─ Gemm ─ logits
    block:  x ─┬─ Conv ─ norm ─ Relu ─ Conv ─ norm ─ Add ─ Relu
               └──────── (Conv ─ norm) ─────────────┘

A block whose shortcut has a convolution starts a stage. The resulting arrays have torchvision's names, so that
ONNX files and checkpoints are validated alike. Extra convolutions in a block become `conv3` and are rejected.

A normalisation that was folded into its convolution left a bias b. It is read as the identity, gain 1, mean 0 and
variance 1 − ε, with offset b. Folding it again reproduces the file's weight and bias exactly.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from math import prod
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from onnx import ModelProto, NodeProto, TensorProto, helper, numpy_helper

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.found import Checkpoint, require_size
from bitfleet.export.writer import parse
from bitfleet.protocol.model.architecture import NORM_EPSILON, Shape

DEFAULTS: Final[dict[str, Any]] = {
    "strides": [1, 1],
    "pads": [0] * 4,
    "dilations": [1, 1],
    "group": 1,
    "auto_pad": "NOTSET",
    "ceil_mode": 0,
    "alpha": 1.0,
    "beta": 1.0,
    "transA": 0,
}
"""ONNX's default attribute values."""

POOLS: Final = ("GlobalAveragePool", "ReduceMean", "AveragePool")
FLATTENING: Final = ("Flatten", "Reshape", "Squeeze")
EPSILON_TOLERANCE: Final = 1e-9
"""Attributes are float32, which cannot represent 1e−5 exactly."""


class OnnxGraph:
    """A model's main graph. `Identity` nodes are skipped.

    Attributes:
        picture: name of the only input.
        input_shape: (C, H, W) of a picture, None if it is dynamic.
        output: name of the only output.

    Raises:
        ExportError: there are several inputs or outputs, or nodes are out of order.
    """

    def __init__(self, model: ModelProto, folder: Path | None = None) -> None:
        graph = model.graph
        self._folder = folder
        self._read_bytes = 0
        self._constants = {tensor.name: tensor for tensor in graph.initializer}
        self._same: dict[str, str] = {}
        self._readers: dict[str, list[NodeProto]] = {}
        inputs = [value for value in graph.input if value.name not in self._constants]
        self._known = {*self._constants, *(value.name for value in inputs)}
        for node in graph.node:
            self._register(node)
        if len(inputs) != 1 or len(graph.output) != 1:
            raise ExportError(f"{len(inputs)} inputs and {len(graph.output)} outputs: expected one of each")
        self.picture = str(inputs[0].name)
        self.input_shape = _picture_shape([axis.dim_value for axis in inputs[0].type.tensor_type.shape.dim])
        self.output = self._origin(graph.output[0].name)

    def readers(self, value: str) -> list[NodeProto]:
        """The nodes that read a value, in the file's order."""
        return self._readers.get(value, [])

    def only_reader(self, value: str, *operators: str) -> NodeProto:
        """The one node that reads a value.

        Raises:
            ExportError: there are others, or it has none of these operators.
        """
        found = self.readers(value)
        for node in found:
            if node.op_type not in operators:
                raise self.unexpected(node, " or ".join(operators))
        if len(found) != 1:
            raise ExportError(f"value {value} is read by {len(found)} nodes: expected one {' or '.join(operators)}")
        return found[0]

    def constant(self, node: NodeProto, name: str) -> npt.NDArray[Any]:
        """Return the value of a node's constant input.

        Raises:
            ExportError: it is not constant, or is damaged or in a file that is missing.
        """
        tensor = self._constants.get(self._origin(name))
        if tensor is None:
            raise self.unexpected(node, f"a constant {name}")
        self._read_bytes += 4 * abs(prod(tensor.dims))  # as float32; many nodes may share one constant
        require_size(self._read_bytes)
        if tensor.data_location == TensorProto.EXTERNAL:
            tensor = _loaded(tensor, self._folder)
        try:
            return np.asarray(numpy_helper.to_array(tensor))
        except (ValueError, TypeError) as error:
            raise ExportError(f"tensor {name} is damaged: {error}") from error

    def inputs(self, node: NodeProto) -> set[str]:
        return set(map(self._origin, node.input))

    def attribute(self, node: NodeProto, name: str, default: Any) -> Any:
        """Return an attribute as a Python value."""
        found = next((helper.get_attribute_value(item) for item in node.attribute if item.name == name), default)
        return found.decode(errors="replace") if isinstance(found, bytes) else found

    def check(self, node: NodeProto, expected: Mapping[str, Any]) -> None:
        """Raise ExportError unless a node has the expected attribute values."""
        for name, value in expected.items():
            found = self.attribute(node, name, DEFAULTS.get(name))
            if found != value:
                raise self.unexpected(node, f"{name} = {value}, not {found}")

    def require_output(self, value: str) -> None:
        """Raise ExportError unless a value is the model's output and no node reads it."""
        for node in self.readers(value):
            raise self.unexpected(node, "nothing after the classifier")
        if value != self.output:
            raise ExportError(f"the output is {self.output}: expected the classifier's, {value}")

    def unexpected(self, node: NodeProto, expected: str) -> ExportError:
        """Build the error for an unsupported node, with its name and operator."""
        return ExportError(
            f"unsupported layer: node {node.name or node.output[0]} is {node.op_type}: expected {expected}"
        )

    def _register(self, node: NodeProto) -> None:
        if (
            not node.output
            or self._known.intersection(node.output)
            or not self._known.issuperset(filter(None, node.input))
        ):
            raise ExportError(f"node {node.name} is {node.op_type}: expected nodes in the order of computation")
        self._known.update(node.output)
        if node.op_type == "Identity" and len(node.input) == 1:
            self._same[node.output[0]] = self._origin(node.input[0])
            return
        if node.op_type == "Constant":
            value = self.attribute(node, "value", None)
            if isinstance(value, TensorProto):
                self._constants[node.output[0]] = value
            return
        for name in dict.fromkeys(map(self._origin, node.input)):
            self._readers.setdefault(name, []).append(node)

    def _origin(self, name: str) -> str:
        """Resolve a name through `Identity` nodes. Nodes are in topological order, so one lookup is enough."""
        return self._same.get(name, name)


def _loaded(tensor: TensorProto, folder: Path | None) -> TensorProto:
    """Load a tensor's external data from a file such as `model.onnx.data`, which PyTorch writes next to the model.

    Raises:
        ExportError: there is no such file in `folder`.
    """
    entries = {item.key: item.value for item in tensor.external_data}
    name = entries.get("location", "")
    path = None if folder is None or not name or Path(name).name != name else folder / name
    if path is None or not path.is_file():
        raise ExportError(f"tensor {tensor.name} is in another file, {name!r}: expected that file beside this one")
    try:
        offset = int(entries.get("offset", 0))
        most = min(path.stat().st_size, 8 * abs(prod(tensor.dims)))
        with path.open("rb") as file:
            file.seek(offset)
            data = file.read(min(int(entries.get("length", most)), most))
    except (ValueError, OSError) as error:
        raise ExportError(f"tensor {tensor.name}: its location in {name} is invalid: {error}") from error
    return TensorProto(name=tensor.name, dims=tensor.dims, data_type=tensor.data_type, raw_data=data)


def _picture_shape(axes: list[int]) -> Shape | None:
    return tuple(axes[1:]) if len(axes) == 4 and all(edge > 0 for edge in axes[1:]) else None


def read_onnx(path: Path) -> Checkpoint:
    """Read the weights of an ONNX ResNet.

    Raises:
        ExportError: the file is not ONNX, or has an unsupported node. The message gives its name and operator.
        OSError: the file cannot be read.
    """
    require_size(path.stat().st_size)
    graph = OnnxGraph(parse(path.read_bytes()), path.parent)
    reader = _Reader(graph)
    reader.network()
    return Checkpoint(reader.arrays, "ONNX", graph.input_shape)


@dataclass(frozen=True, slots=True)
class _End:
    """The end of a branch: its last value, and the Add that reads it."""

    value: str
    add: NodeProto


class _Reader:
    """Walks the graph from the picture to the logits and collects the weights."""

    def __init__(self, graph: OnnxGraph) -> None:
        self._graph = graph
        self.arrays: dict[str, npt.NDArray[Any]] = {}

    def network(self) -> None:
        x = self._stem(self._graph.picture)
        stage = 1
        block = 0
        while self._is_block(x):
            opens = self._opens_stage(x) and stage + block > 1
            stage, block = (stage + 1, 0) if opens else (stage, block)
            x = self._block(x, f"layer{stage}.{block}", stage)
            block += 1
        self._classifier(x)

    def _stem(self, x: str) -> str:
        node = self._graph.only_reader(x, "Conv")
        x = self._rectified(self._convolution(node, "conv1", "bn1"))
        small = self.arrays["conv1.weight"].shape[2] == 3
        self._check_window(node, stride=1 if small else 2)
        if small:
            return x
        pool = self._graph.only_reader(x, "MaxPool")
        self._graph.check(pool, {"kernel_shape": [3, 3], "strides": [2, 2], "pads": [1] * 4, "ceil_mode": 0})
        return str(pool.output[0])

    def _is_block(self, x: str) -> bool:
        return any(node.op_type == "Conv" for node in self._graph.readers(x))

    def _opens_stage(self, x: str) -> bool:
        return sum(node.op_type == "Conv" for node in self._graph.readers(x)) > 1

    def _block(self, x: str, name: str, stage: int) -> str:
        """Read the block after x. The longer branch is the main one, regardless of the order in the file."""
        starts = self._graph.readers(x)
        for node in starts:
            if node.op_type not in {"Conv", "Add"}:
                raise self._graph.unexpected(node, "Conv or Add at the start of a residual block")
        branches = [self._branch(node) for node in starts if node.op_type == "Conv"]
        branches.sort(key=lambda branch: -len(branch[0]))
        (main, end), shortcuts = branches[0], branches[1:]
        if len(shortcuts) > 1 or any(len(nodes) > 1 for nodes, _ in shortcuts):
            raise self._graph.unexpected(shortcuts[0][0][0], f"one convolution in the shortcut of {name}")
        for number, node in enumerate(main, start=1):
            self._convolution(node, f"{name}.conv{number}", f"{name}.bn{number}")
        for nodes, _ in shortcuts:
            self._convolution(nodes[0], f"{name}.downsample.0", f"{name}.downsample.1")
        if len(main) == 2:  # other blocks are not ResNet18 blocks and are rejected later by name
            stride = 2 if stage > 1 and name.endswith(".0") else 1
            for node in (main[0], *(nodes[0] for nodes, _ in shortcuts)):
                self._check_window(node, stride=stride)
            self._check_window(main[1], stride=1)
        ends = {end.value, *(other.value for _, other in shortcuts)} | (set() if shortcuts else {x})
        if self._graph.inputs(end.add) != ends or any(other.add is not end.add for _, other in shortcuts):
            raise self._graph.unexpected(end.add, f"the sum of both branches of {name}")
        return self._rectified(str(end.add.output[0]))

    def _branch(self, node: NodeProto) -> tuple[list[NodeProto], _End]:
        """Follow the convolutions from `node` to the next Add, allowing only normalisation and Relu in between."""
        nodes = [node]
        while True:
            x = self._after_norm(node)
            reader = self._graph.only_reader(x, "Add", "Relu")
            if reader.op_type == "Add":
                return nodes, _End(x, reader)
            node = self._graph.only_reader(str(reader.output[0]), "Conv")
            nodes.append(node)

    def _after_norm(self, node: NodeProto) -> str:
        x = str(node.output[0])
        readers = self._graph.readers(x)
        return str(readers[0].output[0]) if [r.op_type for r in readers] == ["BatchNormalization"] else x

    def _convolution(self, node: NodeProto, convolution: str, norm: str) -> str:
        """Collect a convolution and its normalisation, and return their output value."""
        weight, *bias = (self._graph.constant(node, name) for name in node.input[1:])
        self.arrays[f"{convolution}.weight"] = weight
        output = self._after_norm(node)
        if output != node.output[0]:
            self._normalisation(self._graph.readers(str(node.output[0]))[0], norm, bias)
            return output
        identity = {"weight": 1.0, "running_mean": 0.0, "running_var": 1.0 - NORM_EPSILON, "bias": 0.0}
        for part, value in identity.items():
            self.arrays[f"{norm}.{part}"] = np.full(len(weight), value, np.float32)
        if bias:
            self.arrays[f"{norm}.bias"] = bias[0]
        return output

    def _normalisation(self, node: NodeProto, norm: str, bias: list[npt.NDArray[Any]]) -> None:
        epsilon = self._graph.attribute(node, "epsilon", NORM_EPSILON)
        if abs(epsilon - NORM_EPSILON) > EPSILON_TOLERANCE:
            raise self._graph.unexpected(node, f"an epsilon of {NORM_EPSILON:g}, not {epsilon:g}")
        gain, offset, mean, variance = (self._graph.constant(node, name) for name in node.input[1:5])
        if bias:
            mean = mean - bias[0]
        values = {"weight": gain, "bias": offset, "running_mean": mean, "running_var": variance}
        self.arrays |= {f"{norm}.{part}": array for part, array in values.items()}

    def _check_window(self, node: NodeProto, *, stride: int) -> None:
        kernel = self._graph.constant(node, node.input[1]).shape[2]
        self._graph.check(
            node,
            {"strides": [stride] * 2, "pads": [kernel // 2] * 4, "dilations": [1, 1], "group": 1, "auto_pad": "NOTSET"},
        )

    def _rectified(self, x: str) -> str:
        return str(self._graph.only_reader(x, "Relu").output[0])

    def _classifier(self, x: str) -> None:
        """Collect any linear layers after the pooling as `fc`, or as `fc.0` and so on if there are several."""
        x = str(self._graph.only_reader(x, *POOLS).output[0])
        linear = list[NodeProto]()
        if [node.op_type in FLATTENING for node in self._graph.readers(x)] == [True]:
            x = str(self._graph.readers(x)[0].output[0])
        while x != self._graph.output:
            if linear and [node.op_type for node in self._graph.readers(x)] != ["Relu"]:
                self._graph.require_output(x)
            linear.append(self._graph.only_reader(self._rectified(x) if linear else x, "Gemm"))
            x = str(linear[-1].output[0])
        self._graph.require_output(x)
        for number, node in enumerate(linear):
            self._linear(node, "fc" if len(linear) == 1 else f"fc.{number}")

    def _linear(self, node: NodeProto, name: str) -> None:
        self._graph.check(node, {"alpha": 1.0, "beta": 1.0, "transA": 0})
        weight, *bias = (self._graph.constant(node, name) for name in node.input[1:])
        turned = self._graph.attribute(node, "transB", 0)
        self.arrays[f"{name}.weight"] = weight if turned else weight.T
        if bias:
            self.arrays[f"{name}.bias"] = bias[0]
