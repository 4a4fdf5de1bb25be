"""Read a network's weights and steps back from the file that `export.passes` wrote."""

from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, Kind, Layer
from bitfleet.protocol.model.pooling import cells
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.mending import WEIGHT_ZERO

Array = npt.NDArray[Any]
PREFIX: Final = "bitfleet."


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
