"""Import the first layers of one of timm's networks, into a table whose convolutions have timm's names.

timm and torchvision round a MobileNetV2's channels to multiples of 8, and our tables to multiples of 4. At a width
where that differs, the network goes into the narrowest table that holds it, and the spare channels stay 0.
"""

from collections import Counter
from collections.abc import Iterator
from functools import partial
from math import ceil
from typing import Final

import numpy as np

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.adopt import as_float32
from bitfleet.export.foreign.found import Arrays, shape_in_words
from bitfleet.export.foreign.names import OF_NORM
from bitfleet.export.foreign.preprocess import Preprocessing
from bitfleet.export.passes import float_numbers
from bitfleet.export.weights import Weights
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import Architecture, Role, Shape
from bitfleet.protocol.model.precision import FP32, Float32
from bitfleet.protocol.networks.mobilenet import MOBILENET_V2, _with_layout
from bitfleet.protocol.networks.pretrained import PretrainedNetwork
from bitfleet.protocol.networks.spec import MAX_WIDTH, MIN_WIDTH, Family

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
    of_libraries = Family(network.family.name, partial(_with_layout, scaled=_as_libraries_round))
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
