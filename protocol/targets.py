"""Read an exact model file back, and rewrite it in the forms that accelerators and their converters accept.

These forms have float operators, which converters fuse with the QuantizeLinear and DequantizeLinear around them.

TensorRT has only int8 with the zero point 0, where the output of a ReLU would lose one of its 8 bits. So the symmetric
form subtracts a shift of 128 steps from such values. Saturation at −128 then acts as the ReLU, and convolutions undo
the shift in their bias:

    Σ w·x + b = Σ w·(x − shift) + (b + shift·Σ w)

This holds at the edges only if they are padded with −shift, which takes a Pad.
"""

from dataclasses import dataclass, replace
from enum import StrEnum
from hashlib import sha256
from math import prod, sqrt
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol import networks
from bitfleet.protocol.classifier.metadata import PREFIX
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, Kind, Layer, Norm
from bitfleet.protocol.model.feature_layers import cell_weights, cells
from bitfleet.protocol.model.precision import MAX_BIAS, Precision
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.mending import WEIGHT_ZERO
from bitfleet.protocol.operators.onnx_file import FLOAT, UINT8, Node, Tensor, attribute, declared, new_model

# --- Reading the exact file ---

Array = npt.NDArray[Any]


class Inexpressible(Exception):
    """A model cannot be written in the requested form."""


@dataclass(frozen=True, slots=True)
class Coding:
    """value = step · (stored − zero), with stored in [low, high]. From the global pooling on, the step is 1."""

    step: float
    zero: int
    low: int = 0
    high: int = 255


class ExactFile:
    """The constants of an exported model. Other files raise LookupError, ValueError or ProtocolError."""

    def __init__(self, data: bytes) -> None:
        self.metadata = onnx_file.metadata(data)
        self.precision = Precision.parse(self.metadata[f"{PREFIX}precision"])
        self.network = networks.parse(self.metadata[f"{PREFIX}architecture"]).at(self.precision)
        model = onnx_file.Model(data)
        self._constants = model.constants
        self._producer = {node.outputs[0]: node for node in model.nodes}

    def constant(self, name: str) -> Array:
        """Return a constant, after unpacking it if it is a weight of fewer than 8 bits."""
        if name in self._constants:
            return self._constants[name].array()
        node = self._producer[name]
        match node.operator, [self.constant(each) for each in node.inputs]:
            case "Cast", [x]:
                return x
            case "Gather", [table, index]:
                return table[index]
            case "Reshape", [x, shape]:
                return x.reshape(shape)
            case "Slice", [x, start, end]:
                return x[start[0] : end[0]]
            case "Add", [x, y]:
                return x + y
        raise KeyError(name)

    def coding(self, name: str) -> Coding:
        """How a layer's output or the picture is stored. Floats have the step 1."""
        if name == INPUT:
            return Coding(INPUT_STEP, self.network.zero)
        if self.precision.is_float:
            return Coding(1, 0)
        node = self._producer[name]
        if node.operator in {"MaxPool", "Concat"}:
            return self.coding(node.inputs[-1])
        first, second = map(self.constant, node.inputs[6:8] if node.operator == "QLinearConv" else node.inputs[1:])
        if node.operator == "Clip":
            return replace(self.coding(node.inputs[0]), low=int(first), high=int(second))
        return Coding(float(first), int(second))

    def weights(self, layer: Layer) -> tuple[Array, Array, Array]:
        """Return a layer's codes [O, …], their scales [O] and the bias [O]. At fp32, the codes are the weights."""
        codes_OX = self.constant(f"{layer.name}.weight")
        bias_O = self.constant(f"{layer.name}.bias")
        if self.precision.is_float:
            return codes_OX, np.ones_like(bias_O), bias_O
        step = self.coding(layer.inputs[0]).step
        if layer.kind is Kind.CONV:
            scale_O = self.constant(f"{layer.name}.weight_scale")
        else:
            factor_O = self.constant(f"{layer.name}.{'multiplier' if layer.scale else 'logit_scale'}")
            codes_OX = codes_OX.T
            scale_O = factor_O / step
        return codes_OX, scale_O, bias_O * step * scale_O

    def gain(self, pool: Layer) -> float:
        """The factor from a global pooling's real results to its stored ones."""
        if self.precision.is_float:
            return 1
        source = self.network.by_name[pool.inputs[-1]]
        cells_PG = cells(source.out_shape)
        pixels = cells_PG[:, 0].sum() if pool.kind is Kind.FEATURES else len(cells_PG)
        return float(self.constant(f"{pool.name}.multiplier").flat[0] * pixels / self.coding(source.name).step)

    def features_id(self) -> str:
        """Return a short digest of everything that the features depend on."""
        digest = sha256(f"{self.network.input_shape} {self.network.crop}".encode())
        digest.update(str(self.network.levels or "").encode())
        classifier = self.network.layers[-1]
        stored = {name: each.raw for name, each in self._constants.items() if not name.startswith(WEIGHT_ZERO)}
        if len(stored) < len(self._constants):
            stored[WEIGHT_ZERO] = b"\0"  # as earlier releases stored it, so that compiled engines keep their id
        for name in sorted(stored):
            if not name.startswith(f"{classifier.name}."):
                digest.update(stored[name])
        return digest.hexdigest()[:16]

    def classifier(self) -> tuple[Array, Array]:
        """Return the weights float32[K, I] and the bias float32[K] that turn stored features into logits."""
        layer = self.network.layers[-1]
        (codes_KI, scale_K, bias_K), coding = self.weights(layer), self.coding(layer.inputs[0])
        weight_KI = codes_KI * (scale_K[:, None] * coding.step)
        return weight_KI, (bias_K - coding.zero * weight_KI.sum(axis=1, dtype=np.float64)).astype(np.float32)


# --- Writing the other forms ---

OPSET: Final = 13
"""The first with a scale for each channel."""
IR_VERSION: Final = 7
PICTURES = "pictures"
LOGITS = "logits"
FEATURES = "features"
FORM: Final = "form"
"""The metadata key that marks a rewritten file."""
_OF_THE_EXACT_FILE: Final = ("bit_equal", "accuracy", "class_accuracy", "pictures_checked", "checked_on")


class Form(StrEnum):
    """How activations are quantized: as int8 with the zero point 0, as uint8 like in the exact file, or not at all."""

    SYMMETRIC = "symmetric"
    QDQ = "qdq"
    FLOAT = "float"


TARGETS: Final = {
    "tensorrt": Form.SYMMETRIC,
    "rknn": Form.QDQ,
    "openvino": Form.QDQ,
    "hailo": Form.FLOAT,
    "imx500": Form.FLOAT,
    "float": Form.FLOAT,
}


def rewritten(model: bytes, form: Form, *, as_exact: bool = False) -> bytes:
    """Rewrite an exported model. Its metadata is kept, except for the results of its check.

    The input `pictures` is float32[1, C, H, W] from 0 to 255, or with `as_exact` uint8[N, C, H, W]. The outputs are
    `logits` and `features`, both float32. The features are in the units in which the exact file stores them.

    Raises:
        Inexpressible: the form lacks an operation of this model, or the file is not an exported model.
    """
    try:
        exact = ExactFile(model)
        _require_expressible(exact, form)
        return _Writer(exact, form).model(as_exact=as_exact)
    except (LookupError, ValueError, ProtocolError) as error:
        raise Inexpressible("the file is damaged, or is not an ONNX model that bitfleet exported") from error


def _require_expressible(exact: ExactFile, form: Form) -> None:
    if PREFIX + FORM in exact.metadata:
        raise Inexpressible("the file was already written for a target: use the model that it was made from")
    if exact.network.is_frozen:
        raise Inexpressible("a transformer runs only on the CPU, in ONNX Runtime: use another network")
    if exact.precision.activation_bits == 1:
        raise Inexpressible(f"{exact.precision} has 1-bit activations, which accelerators lack: use W8A8")
    if exact.network.norm is Norm.GROUP:
        raise Inexpressible("GroupNorm cannot be folded into an accelerator's convolutions: use norm=batch")
    if exact.precision.is_float and form is not Form.FLOAT:
        raise Inexpressible(f"fp32 has no quantization steps for the {form} form: use W8A8")


class _Writer:
    """Collects the new graph. `_values` has the name of each layer's output, which lacks that layer's `_shift`."""

    def __init__(self, exact: ExactFile, form: Form) -> None:
        self._exact = exact
        self._form = form
        self._nodes = list[Node]()
        self._constants = list[Tensor]()
        self._values = dict[str, str]()
        self._scope = INPUT

    def model(self, *, as_exact: bool) -> bytes:
        network = self._exact.network
        *layers, classifier = network.layers
        pixels = self._node("Cast", PICTURES, to=FLOAT) if as_exact else PICTURES
        centred = self._plus(pixels, -network.zero - round(self._shift(INPUT) / INPUT_STEP))
        self._values[INPUT] = self._rounded(self._times(centred, INPUT_STEP), INPUT)
        for layer in layers:
            self._scope = layer.name
            self._values[layer.name] = self._rounded(self._clipped(self._computed(layer), layer), layer.name)
        self._classify(classifier)
        batch = "N" if as_exact else 1
        ends = [
            declared(PICTURES, UINT8 if as_exact else FLOAT, [batch, *network.input_shape]),
            declared(LOGITS, FLOAT, [batch, network.classes]),
            declared(FEATURES, FLOAT, [batch, prod(classifier.in_shape)]),
        ]
        facts = self._exact.metadata | {PREFIX + FORM: str(self._form)}
        facts = {key: text for key, text in facts.items() if key.removeprefix(PREFIX) not in _OF_THE_EXACT_FILE}
        return new_model(self._nodes, self._constants, ends, facts, opset=OPSET, ir_version=IR_VERSION)

    def _computed(self, layer: Layer) -> str:
        """Append a layer, up to its ReLU."""
        source = layer.inputs[0]
        x = self._values[source]
        shift = 0.0
        match layer.kind:
            case Kind.CONV:
                return self._conv(layer)
            case Kind.LINEAR:
                return self._node("Gemm", self._node("Flatten", x), *self._weights(layer), transB=1)
            case Kind.MAXPOOL:
                return self._node("MaxPool", x, **_window(layer, layer.padding))
            case Kind.RECODE:
                shift = self._shift(source)
            case Kind.ADD:
                x = self._node("Add", x, self._values[layer.inputs[1]])
                shift = sum(map(self._shift, layer.inputs))
            case Kind.PRELU:
                x = self._prelu(layer)
            case Kind.AVGPOOL:
                x = self._means(source, self._exact.gain(layer))
            case Kind.FEATURES:
                x = self._roots_and_layout(source, layer.inputs[1], self._exact.gain(layer))
        return self._plus(x, shift - self._shift(layer.name))

    def _conv(self, layer: Layer) -> str:
        source = layer.inputs[0]
        x = self._values[source]
        padding = layer.padding
        if padding and self._shift(source):
            edges = np.array([0, 0, padding, padding] * 2, np.int64)
            x = self._rounded(self._node("Pad", x, edges, -self._shift(source)), source)
            padding = 0
        return self._node("Conv", x, *self._weights(layer), group=layer.groups, **_window(layer, padding))

    def _weights(self, layer: Layer) -> tuple[str | Array, str | Array]:
        """Return the weight and the bias of a layer."""
        source = layer.inputs[0]
        codes_OX, scale_O, bias_O = self._exact.weights(layer)
        if self._form is Form.FLOAT:
            return (codes_OX.T * scale_O).T, bias_O
        unit_O = scale_O.astype(np.float64) * self._exact.coding(source).step
        if self._form is Form.QDQ:
            bias = self._dequantized(np.rint(bias_O / unit_O).astype(np.int32), unit_O)
            return self._dequantized(codes_OX, scale_O), bias
        sums_O = codes_OX.reshape(len(codes_OX), -1).sum(axis=1) * scale_O
        bias_O = bias_O + self._shift(source) * sums_O - self._shift(layer.name)
        # Runtimes round the bias to int32, which the shift would overflow in a channel whose weights are all but 0.
        excess_O = np.maximum(np.abs(bias_O) / (unit_O * MAX_BIAS), 1).astype(np.float32)
        return self._dequantized(np.rint(codes_OX.T / excess_O).T.astype(np.int8), scale_O * excess_O), bias_O

    def _prelu(self, layer: Layer) -> str:
        before, slope, after = (
            self._exact.constant(f"{layer.name}.{role}") for role in ("shift_in", "slope", "shift_out")
        )
        return self._node(
            "Add", self._node("PRelu", self._node("Sub", self._real(layer.inputs[0]), before), slope), after
        )

    def _means(self, name: str, gain: float) -> str:
        """Multiply first. RKNN would otherwise round the means to the step of their input, which is too coarse."""
        return self._node("GlobalAveragePool", self._times(self._real(name), gain))

    def _roots_and_layout(self, what: str, where: str, gain: float) -> str:
        roots = self._times(self._node("Sqrt", self._means(what, gain)), sqrt(gain))  # gain² could overflow float16
        return self._node("Concat", *(self._node("Flatten", x) for x in (roots, self._layout(where, gain))), axis=1)

    def _layout(self, name: str, gain: float) -> str:
        shape = self._exact.network.by_name[name].out_shape
        x = self._real(name)
        rows = [-1, shape[0], prod(shape[1:])]
        weights_PG = gain * cell_weights(shape)
        if self._form is not Form.FLOAT:
            return self._node("MatMul", self._node("Reshape", x, np.array(rows, np.int64)), weights_PG)
        # Sony's tools reject that MatMul, so pixels become the channels of a convolution.
        x = self._node("Transpose", self._node("Reshape", x, np.array([*rows, 1], np.int64)), perm=[0, 2, 1, 3])
        x = self._node("Conv", x, weights_PG.T[:, :, None, None], kernel_shape=[1, 1])
        return self._node("Transpose", x, perm=[0, 2, 1, 3])

    def _classify(self, layer: Layer) -> None:
        self._scope, coding = layer.name, self._exact.coding(layer.inputs[0])
        stored = self._plus(self._times(self._real(layer.inputs[0]), 1 / coding.step), coding.zero)
        features = self._node("Flatten", stored, output=FEATURES)
        self._node("Gemm", features, *self._exact.classifier(), output=LOGITS, transB=1)

    def _shift(self, name: str) -> float:
        coding = self._exact.coding(name)
        is_shifted = self._form is Form.SYMMETRIC and coding.high - coding.low > 127
        return (128 - coding.zero) * coding.step if is_shifted else 0

    def _real(self, name: str) -> str:
        return self._plus(self._values[name], self._shift(name))

    def _clipped(self, x: str, layer: Layer) -> str:
        """Limit a value to its range, unless `_rounded` will."""
        if self._exact.precision.is_float:
            if layer.relu6:
                return self._node("Clip", x, 0.0, layer.ceiling)
            return self._node("Relu", x) if layer.relu else x
        coding = self._exact.coding(layer.name)
        if layer.kind is Kind.MAXPOOL or (self._form is not Form.FLOAT and coding.high - coding.low == 255):
            return x
        limits = ((code - coding.zero) * coding.step - self._shift(layer.name) for code in (coding.low, coding.high))
        return self._node("Clip", x, *limits)

    def _rounded(self, x: str, name: str) -> str:
        """Quantize a value like the output of the layer `name`."""
        if self._form is Form.FLOAT:
            return x
        coding = self._exact.coding(name)
        grid = coding.step, np.uint8(coding.zero) if self._form is Form.QDQ else np.int8(0)
        return self._node("DequantizeLinear", self._node("QuantizeLinear", x, *grid), *grid)

    def _dequantized(self, codes_OX: Array, scale_O: Array) -> str:
        return self._node("DequantizeLinear", codes_OX, scale_O, np.zeros(len(scale_O), codes_OX.dtype), axis=0)

    def _plus(self, x: str, term: float) -> str:
        return self._node("Add", x, float(term)) if term else x

    def _times(self, x: str, factor: float) -> str:
        return x if factor == 1 else self._node("Mul", x, factor)

    def _node(self, operator: str, *inputs: Any, output: str = "", **attributes: Any) -> str:
        """Append a node and return its output's name. Inputs that are not names become constants."""
        output = output or f"{self._scope}/{operator}{len(self._nodes)}"
        names = [each if isinstance(each, str) else self._constant(np.asarray(each)) for each in inputs]
        self._nodes.append(Node(operator, names, [output], "", [attribute(*each) for each in attributes.items()]))
        return output

    def _constant(self, values: Array) -> str:
        name = f"{self._scope}/{len(self._constants)}"
        self._constants.append(Tensor.of(name, values.astype(np.float32) if values.dtype == np.float64 else values))
        return name


def _window(layer: Layer, padding: int) -> dict[str, Any]:
    return {"kernel_shape": [layer.kernel] * 2, "strides": [layer.stride] * 2, "pads": [padding] * 4}
