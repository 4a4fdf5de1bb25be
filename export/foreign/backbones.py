"""Recognize a pretrained network in a checkpoint, and import it as the backbone of a linear classifier."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from math import ceil, sqrt
from typing import Final

import numpy as np

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import as_float32, usual_shape
from bitfleet.export.foreign.found import Arrays, Checkpoint, shape_in_words
from bitfleet.export.foreign.names import OF_NORM, find_mobilenet, find_networks, plain, preference_of
from bitfleet.export.foreign.preprocess import Preprocessing
from bitfleet.export.graph import float_numbers
from bitfleet.export.weights import Weights
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import INPUT_STEP, Architecture, Role, Shape, Tensors
from bitfleet.protocol.model.feature_layers import POSITIONS, TRANSFORMER_BLOCKS, Transformer
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.precision import FP32, Float32
from bitfleet.protocol.networks import DEFAULT_NETWORK
from bitfleet.protocol.networks.dinov2 import CHANNELS, DINOV2
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2, layers_with_layout
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.networks.spec import MAX_WIDTH, MIN_WIDTH, Family

# --- The first layers of one of timm's networks, for a table whose convolutions have timm's names ---
# timm and torchvision round a MobileNetV2's channels to multiples of 8, and our tables to multiples of 4. At a width
# where that differs, the network goes into the narrowest table that holds it, and the spare channels stay 0.

_CONV_AXES: Final = 4
_STEM: Final = "conv_stem.weight"
_LIBRARY_MULTIPLE: Final = 8
_WIDTH_STEPS: Final = 100
"""Widths are tried in hundredths."""


def adopt_cut(
    network: PretrainedNetwork, arrays: Arrays, preprocessing: Preprocessing, input_shape: Shape, classes: int
) -> Weights:
    """Import a network. Its layout and its classifier are all 0.

    Raises:
        ExportError: the arrays are another network's, or hold unusable values.
    """
    try:
        original = _original_table(network, arrays)
        width = _width_to_hold(network, original, _width(network, arrays))
        table = network.family(width=width, input_shape=input_shape, classes=classes, zero=preprocessing.zero)
    except RemoteProtocolError as error:
        raise ExportError(str(error)) from error
    tensors = {spec.name: np.zeros(spec.shape, np.float32) for spec in table.tensors(FP32)}
    shapes = {spec.name: spec.shape for spec in original.tensors(FP32)}
    for ours, theirs in timm_names(table).items():
        shape = (shapes[ours][0], *tensors[ours].shape[1:]) if theirs == _STEM else shapes[ours]  # with any colours
        tensors[ours].fill(ours.endswith(Role.VARIANCE))
        tensors[ours][tuple(map(slice, shape))] = _tensor(network, arrays, theirs, shape)
    weight = f"{table.layers[0].name}.{Role.WEIGHT}"
    mean = f"{table.layers[0].name}.{Role.MEAN}"
    tensors[weight], tensors[mean] = preprocessing.absorb(tensors[weight], tensors[mean])
    float_numbers(table, FP32, tensors)  # rejects values that the exporter cannot use
    return Weights(table, (FP32,), tensors)


def timm_names(table: Architecture) -> dict[str, str]:
    """Map our names of the pretrained tensors to timm's, which numbers the normalisations within each block."""
    names = {}
    counts = Counter[str]()
    for layer in (each.name for each in table.layers if each.norm):
        block, dot, _ = layer.rpartition(".")
        counts[block] += 1
        names[f"{layer}.{Role.WEIGHT}"] = f"{layer}.weight"
        names |= {f"{layer}.{role}": f"{block}{dot}bn{counts[block]}.{theirs}" for role, theirs in OF_NORM.items()}
    return names


def _original_table(network: PretrainedNetwork, arrays: Arrays) -> Architecture:
    """Return the table with the arrays' channels. If there is none, `_tensor` says what does not fit."""
    usual = network.family(width=_width(network, arrays))
    found = {name: arrays[f"{name}.weight"].shape[:1] for name in _channels(usual) if f"{name}.weight" in arrays}
    if found == _channels(usual) or network is not MOBILENET_V2:
        return usual
    of_libraries = Family(network.family.name, partial(layers_with_layout, scaled=_as_libraries_round))
    tables = (of_libraries(width=width) for width in _widths())
    return next((table for table in tables if _channels(table) == found), usual)


def _width_to_hold(network: PretrainedNetwork, original: Architecture, usual: float) -> float:
    needed = _channels(original)
    if _channels(network.family(width=usual)) == needed:
        return usual
    for width in _widths():
        if all(channels >= needed[name] for name, channels in _channels(network.family(width=width)).items()):
            return width
    raise ExportError(f"expected a {network.title} of less than {MAX_WIDTH:g} times the usual width")


def _widths() -> Iterator[float]:
    steps = range(ceil(MIN_WIDTH * _WIDTH_STEPS), int(MAX_WIDTH * _WIDTH_STEPS) + 1)
    return (step / _WIDTH_STEPS for step in steps)


def _channels(table: Architecture) -> dict[str, Shape]:
    return {layer.name: layer.out_shape[:1] for layer in table.layers if layer.norm}


def _as_libraries_round(channels: int, width: float) -> int:
    """Round to the nearest multiple, but up if a tenth of the channels would be lost."""
    wanted = channels * width
    nearest = _LIBRARY_MULTIPLE * max(1, int(wanted / _LIBRARY_MULTIPLE + 0.5))
    return nearest + _LIBRARY_MULTIPLE if nearest < 0.9 * wanted else nearest


def _width(network: PretrainedNetwork, arrays: Arrays) -> float:
    """Infer the width from the first convolution. If there is none, `_tensor` says so."""
    stem = network.family().layers[0]
    found = arrays.get(f"{stem.name}.weight")
    return len(found) / stem.out_shape[0] if found is not None and found.ndim == _CONV_AXES else 1.0


def _tensor(network: PretrainedNetwork, arrays: Arrays, name: str, shape: Shape) -> Float32:
    expected = f"a {network.title} with the layers of {network.source.repository}"
    if name not in arrays:
        raise ExportError(f"no {name}: expected {expected}")
    if arrays[name].shape != shape:
        found = shape_in_words(arrays[name].shape)
        raise ExportError(f"{name} is {found}: expected {shape_in_words(shape)} for {expected}")
    return as_float32(arrays, name)


# --- DINOv2, as Hugging Face's transformers names its layers ---
# Constant factors are folded into the weights.

FIRST_TENSOR: Final = "embeddings.cls_token"
DEVIATIONS: Final = 4.0
"""The features' range covers this many times the typical gain of the last normalisation."""


def adopt_dinov2(arrays: Arrays, preprocessing: Preprocessing, input_shape: Shape, classes: int) -> Weights:
    """Import the network, with a classifier of zeros. Raises ExportError if the arrays are another network's."""
    width = arrays[FIRST_TENSOR].size / CHANNELS if FIRST_TENSOR in arrays else 1.0
    try:
        table = DINOV2.family(width=width, input_shape=input_shape, classes=classes)
    except RemoteProtocolError as error:
        raise ExportError(str(error)) from error
    if f"encoder.layer.{TRANSFORMER_BLOCKS}.norm1.weight" in arrays or "embeddings.register_tokens" in arrays:
        raise ExportError(f"expected a DINOv2 with {TRANSFORMER_BLOCKS} blocks and no registers")
    row = table.layers[0]
    assert isinstance(row, Transformer)
    tensors = {spec.name: np.zeros(spec.shape, np.float32) for spec in table.tensors(FP32)}
    importer = _Dinov2Importer(arrays, row, row.split_weight(tensors[f"{row.name}.{Role.WEIGHT}"]))
    importer.copy_embeddings(preprocessing)
    for block in range(TRANSFORMER_BLOCKS):
        importer.copy_block(block)
    importer.copy_last_norm()
    return Weights(table, (FP32,), tensors)


@dataclass(frozen=True)
class _Dinov2Importer:
    """Fills in `parameters`."""

    arrays: Arrays
    row: Transformer
    parameters: Tensors

    def copy_embeddings(self, preprocessing: Preprocessing) -> None:
        channels = self.row.channels
        (positions_TC,) = self._read("embeddings.position_embeddings", (1, 1 + POSITIONS**2, channels))
        self.parameters["class_token"][:] = self._read(FIRST_TENSOR, (1, 1, channels))[0] + positions_TC[0]
        self.parameters["positions"][:] = positions_TC[1:].reshape(POSITIONS, POSITIONS, channels)
        weight_OIKK, bias_O = self._copy("patches", "embeddings.patch_embeddings.projection")
        weight_OIKK /= np.reshape(preprocessing.deviation, (-1, 1, 1))
        bias_O -= (weight_OIKK * np.reshape(preprocessing.mean, (-1, 1, 1))).sum(axis=(1, 2, 3))
        weight_OIKK *= INPUT_STEP

    def copy_block(self, block: int) -> None:
        channels = self.row.channels
        prefix = f"encoder.layer.{block}"
        for ours, theirs in {"norm1": "norm1", "norm2": "norm2", "expansion": "mlp.fc1"}.items():
            self._copy(f"{block}.{ours}", f"{prefix}.{theirs}")
        parts = (f"{prefix}.attention.attention.{part}" for part in ("query", "key", "value"))
        for values in self._copy(f"{block}.qkv", *parts):
            values[:channels] /= sqrt(channels / self.row.heads)
        branch_ends = {"projection": "attention.output.dense", "reduction": "mlp.fc2"}
        for number, (ours, theirs) in enumerate(branch_ends.items(), 1):
            weight_OI, bias_O = self._copy(f"{block}.{ours}", f"{prefix}.{theirs}")
            gain_O = self._read(f"{prefix}.layer_scale{number}.lambda1", (channels,))
            weight_OI *= gain_O[:, None]
            bias_O *= gain_O

    def copy_last_norm(self) -> None:
        """Scale the features to the range of an initial step, so that no pictures are needed to calibrate it."""
        gain_C, bias_C = self._copy("norm", "layernorm")
        factor = INITIAL_REACH / (DEVIATIONS * (float(np.median(np.abs(gain_C))) or 1.0))
        gain_C *= factor
        bias_C *= factor

    def _copy(self, ours: str, *theirs: str) -> list[Float32]:
        """Join their layers into one of ours, and return its weight and bias."""
        copies = {kind: self.parameters[f"{ours}.{kind}"] for kind in ("weight", "bias")}
        for kind, values in copies.items():
            for name, part in zip(theirs, np.split(values, len(theirs)), strict=True):
                part[:] = self._read(f"{name}.{kind}", part.shape)
        return list(copies.values())

    def _read(self, name: str, shape: Shape) -> Float32:
        return _tensor(DINOV2, self.arrays, name, shape)


# --- Which network a checkpoint holds, and what pictures it was made for ---


@dataclass(frozen=True, slots=True)
class Recognised:
    """A network, and its checkpoint without the wrappers that its importer does not remove itself.

    `input_shape` is the size that the file states or the first layer implies. It is None if neither tells.
    """

    network: PretrainedNetwork
    checkpoint: Checkpoint
    input_shape: Shape | None = None


def recognise_network(checkpoint: Checkpoint) -> Recognised:
    """An unknown network counts as a ResNet18, whose importer says which layers do not fit."""
    if arrays := find_mobilenet(checkpoint.arrays):
        return Recognised(MOBILENET_V2, replace(checkpoint, arrays=arrays))
    named = plain(checkpoint.arrays)
    first = named.get(f"{find_networks(named).taken}conv1.weight")
    if first is not None and first.ndim == _CONV_AXES:
        return Recognised(DEFAULT_NETWORK, checkpoint, checkpoint.input_shape or usual_shape(first.shape))
    if places := [name.removesuffix(FIRST_TENSOR) for name in named if name.endswith(FIRST_TENSOR)]:
        place = min(places, key=preference_of)
        arrays = {name.removeprefix(place): values for name, values in named.items() if name.startswith(place)}
        return Recognised(DINOV2, replace(checkpoint, arrays=arrays))
    return Recognised(DEFAULT_NETWORK, checkpoint)
