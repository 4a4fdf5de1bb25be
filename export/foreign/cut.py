"""Import the first layers of one of timm's networks, into a table whose convolutions have timm's names."""

from collections import Counter
from typing import Final

import numpy as np

from export.errors import ExportError
from export.foreign.adopt import as_float32
from export.foreign.found import Arrays, shape_in_words
from export.foreign.names import OF_NORM
from export.foreign.preprocess import Preprocessing
from export.passes import float_numbers
from export.weights import Weights
from protocol.errors import RemoteProtocolError
from protocol.model.architecture import Architecture, Role, Shape
from protocol.model.precision import FP32, Float32
from protocol.networks.pretrained import PretrainedNetwork

_CONV_AXES: Final = 4


def adopt_cut(
    network: PretrainedNetwork, arrays: Arrays, preprocessing: Preprocessing, input_shape: Shape, classes: int
) -> Weights:
    """Import a network. Its layout and its classifier are all 0.

    Raises:
        ExportError: the arrays are another network's, or hold unusable values.
    """
    width = _width(network, arrays)
    try:
        table = network.family(width=width, input_shape=input_shape, classes=classes, zero=preprocessing.zero)
    except RemoteProtocolError as error:
        raise ExportError(str(error)) from error
    names = timm_names(table)
    tensors = {spec.name: np.zeros(spec.shape, np.float32) for spec in table.tensors(FP32)}
    tensors |= {ours: _tensor(network, arrays, theirs, tensors[ours].shape) for ours, theirs in names.items()}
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
