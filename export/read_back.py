"""Read the weights of an exported file back, so that training can go on from it. This undoes `export.graph`.

The file has lost what export rounds or folds away. The weights are therefore on their levels, and each normalisation
only has its channels' gains and constants. Exported again, they compute what the file computes.

Shapes: O output channels, X the remaining axes of a weight, P patches, C channels.
"""

from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.export.errors import ExportError
from bitfleet.export.graph import build, is_signed_recode
from bitfleet.export.positions import positions_from
from bitfleet.export.weights import Weights
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.metadata import facts_in
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import INPUT, INPUT_STEP, NORM_EPSILON, Kind, Layer, Norm, Role
from bitfleet.protocol.model.feature_layers import Transformer
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.nested import MAGIC as NESTED
from bitfleet.protocol.model.nested import Nested
from bitfleet.protocol.model.precision import MAX_WEIGHT_CODE, Float32, Precision, activation_range, max_code, step_of
from bitfleet.protocol.targets import Array, ExactFile

MAX_BYTES: Final = 1 << 30
"""Far more than any network that bitfleet exports. A larger file is not read."""
MOST_GAIN: Final = 30.0
"""A variance holds a channel's gain up to about this factor. More would overflow the sums of a merge."""
GAMMA: Final = 0.999
"""Just below a power of two, float32 is fine enough for γ to give every scale of a file exactly."""
EIGHT_BITS: Final = Precision(8, 8)
_FIRST_BYTE: Final = b"\x08"
"""An ONNX file begins with the number of its format."""
_MALFORMED: Final = (LookupError, ValueError, TypeError, ArithmeticError, RecursionError, ProtocolError)


@dataclass(frozen=True)
class ExportedModel:
    """A file's weights, and its metadata without the prefix."""

    weights: Weights
    facts: dict[str, str]


def exported_facts(path: Path) -> dict[str, str]:
    """Return the metadata of a model file that bitfleet wrote. Empty for any other path."""
    try:
        if not path.is_file() or path.stat().st_size > MAX_BYTES:
            return {}
        with path.open("rb") as file:
            beginning = file.read(len(NESTED))
        facts = facts_in(_one_model(path.read_bytes())) if beginning.startswith((_FIRST_BYTE, NESTED)) else {}
    except (OSError, *_MALFORMED):
        return {}
    return facts if "architecture" in facts else {}


def _one_model(data: bytes) -> bytes:
    """Return an ONNX file as it is, or the model with the most bits in a nested file."""
    if not data.startswith(NESTED):
        return data
    nested = Nested.parse(data)
    return nested.cut(max(nested.rests, key=lambda precision: (precision.weight_bits, precision.activation_bits)))


def read_back(data: bytes) -> ExportedModel:
    """Raises ExportError if the file is damaged, or of a kind that does not keep its weights."""
    try:
        data = _one_model(data)
        facts = facts_in(data)
        if "target" in facts:
            raise ExportError(f"this file is for {facts['target']}: expected the exact model that it was made from")
        file = ExactFile(data)
        _require_readable(file)
        # Nested codes of every width fit the plain grid of eight bits.
        network = networks.parse(facts["architecture"].replace(",codes=nested", ""))
        is_widened = file.network.nested and not file.precision.is_float
        precision = replace(file.precision, weight_bits=8) if is_widened else file.precision
        with np.errstate(all="ignore"):  # `build` rejects what is not finite
            found = _Reader(file, facts).tensors()
            tensors = {spec.name: found[spec.name].astype(np.float32) for spec in network.tensors(precision)}
        build(network, precision, tensors)
    except _MALFORMED as error:
        raise ExportError(f"the file is damaged, or another program has changed it ({error})") from error
    return ExportedModel(Weights(network, (precision,), tensors), facts)


def _require_readable(file: ExactFile) -> None:
    kinds = {
        "one-bit activations": file.precision.activation_bits == 1,
        "group normalization": file.network.norm is Norm.GROUP,
    }
    for kind, applies in kinds.items():
        if applies:
            raise ExportError(f"a file with {kind} cannot be trained further: expected its fleet's weights file (.bf)")


class _Reader:
    def __init__(self, file: ExactFile, facts: dict[str, str]) -> None:
        self._file = file
        self._facts = facts
        self._steps = {INPUT: INPUT_STEP}
        self._found = dict[str, Array]()

    def tensors(self) -> dict[str, Array]:
        file = self._file
        for layer in file.network.layers:
            if layer.scale and layer.scale not in self._steps and not file.precision.is_float:
                self._steps[layer.scale] = self._activation_step(layer)
            self._read(layer)
        for scale, step in self._steps.items():
            self._found[f"{scale}.{Role.ACTIVATION_LOG_STEP}"] = np.log([step])
        return self._found

    def _activation_step(self, layer: Layer) -> float:
        """The last layers store only ratios of steps."""
        file = self._file
        if layer.name in file.network.layers[-1].inputs and "features" in self._facts:
            return float(self._facts["features"].split()[0])
        if layer.kind is Kind.AVGPOOL:
            return 1 / file.gain(layer)
        if layer.kind is Kind.LINEAR:
            return INITIAL_REACH / 255
        return float(file.constant(f"{layer.scale}.step"))

    def _read(self, layer: Layer) -> None:
        if isinstance(layer, Transformer):
            self._set(layer, Role.WEIGHT, _transformer_weight(self._file, layer))
        elif layer.weight_shape is not None:
            self._read_weights(layer)
        elif layer.kind is Kind.PRELU:
            for role in (Role.SLOPE, Role.SHIFT_IN, Role.SHIFT_OUT):
                self._set(layer, role, self._constant(layer, role).ravel())
        elif is_signed_recode(layer):
            coding = self._file.coding(layer.name)
            self._set(layer, Role.ACTIVATION_OFFSET, np.array([-coding.zero * coding.step]))

    def _read_weights(self, layer: Layer) -> None:
        codes_OX, scale_O, constant_O = self._folded(layer)
        wanted_O = np.full(len(scale_O), np.median(scale_O)) if layer.norm else scale_O
        log_step_O = np.log(wanted_O).astype(np.float32)
        step_O = step_of(log_step_O)
        self._set(layer, Role.WEIGHT, codes_OX * _by_channel(step_O, codes_OX))
        self._set(layer, Role.WEIGHT_LOG_STEP, log_step_O)
        self._set(layer, Role.BETA if layer.norm else Role.BIAS, constant_O)
        if layer.norm:
            self._set_gain(layer, scale_O / step_O)

    def _set_gain(self, layer: Layer, gain_O: Array) -> None:
        """Training changes γ at one rate for all channels, so the variance takes as much of the gain as it can."""
        excess_O = np.exp2(np.rint(np.log2(gain_O / gain_O.clip(1 / MOST_GAIN, MOST_GAIN))))
        variance_O = ((GAMMA * excess_O / gain_O) ** 2 - NORM_EPSILON).astype(np.float32)
        self._set(layer, Role.MEAN, np.zeros(len(gain_O)))
        self._set(layer, Role.VARIANCE, variance_O)
        self._set(layer, Role.GAMMA, gain_O * np.sqrt(variance_O.astype(np.float64) + NORM_EPSILON))

    def _folded(self, layer: Layer) -> tuple[Array, Array, Array]:
        """Return a layer's codes, their real scale, and the real constant that is added."""
        codes_OX = self._constant(layer, "weight")
        bias_O = self._constant(layer, "bias").astype(np.float64)
        if self._file.precision.is_float:
            return codes_OX, np.ones(len(bias_O)), bias_O
        input_step = float(np.float32(self._steps[self._file.network.scale_of(layer.inputs[0])]))
        if layer.kind is Kind.CONV:
            scale_O = self._constant(layer, "weight_scale").astype(np.float64)
        else:
            codes_OX = codes_OX.T
            factor_O = self._constant(layer, "multiplier" if layer.scale else "logit_scale").astype(np.float64)
            scale_O = factor_O * self._steps.get(layer.scale, 1.0) / input_step
        return codes_OX, scale_O, bias_O * input_step * scale_O

    def _constant(self, layer: Layer, name: str) -> Array:
        return self._file.constant(f"{layer.name}.{name}")

    def _set(self, layer: Layer, role: Role, values: Array) -> None:
        self._found[f"{layer.name}.{role}"] = values


def _by_channel(values_O: Array, like_OX: Array) -> Array:
    return values_O.reshape(-1, *(1,) * (like_OX.ndim - 1))


def _transformer_weight(file: ExactFile, row: Transformer) -> Float32:
    weight = np.empty(row.weight_shape, np.float32)
    for name, parameter in row.split_weight(weight).items():
        stored = file.constant(f"{row.name}.{name}")
        if name == "positions":
            stored = positions_from(stored, row.grid, parameter.shape[:2])
        elif stored.dtype == np.int8:
            stored = (stored * file.constant(f"{row.name}.{name}_scale")).T
        parameter[:] = stored
    return weight


def at_eight_bits(weights: Weights) -> Weights:
    """Widen integer weights to W8A8. Their values stay the same, and activations are rounded more finely."""
    network = weights.architecture
    precision = weights.precision
    tensors = dict(weights.tensors)
    for layer in network.layers:
        bits = precision.bits_of(pinned=layer.pinned)
        if layer.weight_shape is not None and bits < 8:
            weight_OX = tensors[f"{layer.name}.{Role.WEIGHT}"]
            name = f"{layer.name}.{Role.WEIGHT_LOG_STEP}"
            log_step_O = tensors[name] if bits > 1 else np.log(np.abs(weight_OX).reshape(len(weight_OX), -1).max(1))
            tensors[name] = log_step_O - np.float32(np.log(MAX_WEIGHT_CODE // max_code(bits)))
    for scale in network.at(EIGHT_BITS).scales:
        _, highest = activation_range(network.activation_bits(scale, precision), signed=False)
        name = f"{scale}.{Role.ACTIVATION_LOG_STEP}"
        tensors[name] = tensors[name] + np.float32(np.log(highest / 255))
    return Weights(network, (EIGHT_BITS,), {spec.name: tensors[spec.name] for spec in network.tensors(EIGHT_BITS)})
