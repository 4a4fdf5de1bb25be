"""Convert an imported network's arrays to our own full-precision tensors.

The architecture is inferred from the shapes. If none matches, the error lists every layer that does not fit.

The first convolution determines the width and the stem, and `fc` the number of classes. The tensors do not reveal the
picture size, so it defaults to the size that the stem was designed for.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from bitfleet.export.errors import ExportError
from bitfleet.export.foreign.found import Arrays, Checkpoint, shape_in_words
from bitfleet.export.foreign.names import Places, find_networks, foreign_name, module_of, network_at, plain
from bitfleet.export.foreign.preprocess import Border, Preprocessing
from bitfleet.export.graph import float_numbers
from bitfleet.export.weights import Weights
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import Architecture, Role, Shape, Tensors
from bitfleet.protocol.model.initial import initial_layer
from bitfleet.protocol.model.precision import FP32, Float32
from bitfleet.protocol.networks import resnet18
from bitfleet.protocol.networks.spec import CLASSIFIER

SEED: Final = 0
"""A fixed seed for new classifiers makes the output reproducible."""
STEM: Final = "stem.conv"
FULL_WIDTH: Final = 64
"""Channels of the first convolution at width 1."""
USUAL_EDGE: Final = {7: 224, 3: 32}
"""The usual picture size for each stem kernel size."""
MOST_NAMED: Final = 12
"""The number of layers that an error names. For the rest, it names only their parent modules."""
EXPECTED: Final = "a ResNet18 as torchvision and timm name its layers"


@dataclass(frozen=True, slots=True)
class Adopted:
    """An imported network.

    Attributes:
        architecture: its table.
        tensors: those of `architecture.tensors(FP32)`.
        border: the error at the edges of pictures.
        fresh_classifier: whether the last layer was reinitialized for new classes.
        places: the name prefixes of this network and of any others in its file.
    """

    architecture: Architecture
    tensors: Tensors = field(repr=False)
    border: Border
    fresh_classifier: bool
    places: Places = field(default_factory=Places)

    @property
    def weights(self) -> Weights:
        return Weights(self.architecture, (FP32,), self.tensors)


def adopt(
    found: Checkpoint,
    preprocessing: Preprocessing,
    *,
    input_shape: Shape | None = None,
    classes: int | None = None,
    state_dict: str | None = None,
    crop: int = 0,
) -> Adopted:
    """Import a network.

    Args:
        found: the contents of its file.
        preprocessing: the input normalisation that it was trained with.
        input_shape: (C, H, W) of a picture. Defaults to the size in the file, or the stem's usual size.
        classes: if given, replace the classifier with a new one for this many classes.
        state_dict: which weights to use if the file has several, such as `state_dict_ema`.
        crop: see `Architecture.crop`.

    Raises:
        ExportError: the network has unsupported layers, which the message lists, or unusable values.
    """
    named = plain(found.arrays)
    places = find_networks(named, state_dict)
    arrays = network_at(named, places.taken, classifier=classes is None)
    architecture = recognise(arrays, input_shape or found.input_shape, preprocessing.zero, classes, crop)
    tensors = {} if classes is None else initial_layer(architecture, CLASSIFIER, SEED)
    for spec in architecture.tensors(FP32):
        if classes is None or spec.owner != CLASSIFIER:
            tensors[spec.name] = as_float32(arrays, foreign_name(architecture, spec))
    weight, mean, variance = (f"{STEM}.{role}" for role in (Role.WEIGHT, Role.MEAN, Role.VARIANCE))
    border = preprocessing.border(architecture.by_name[STEM], tensors[weight], tensors[variance])
    tensors[weight], tensors[mean] = preprocessing.absorb(tensors[weight], tensors[mean])
    float_numbers(architecture, FP32, tensors)  # rejects values that the exporter cannot use
    return Adopted(architecture, tensors, border, classes is not None, places)


def as_float32(arrays: Arrays, name: str) -> Float32:
    values = arrays[name]
    if values.dtype.kind != "f":
        raise ExportError(f"{name} holds {values.dtype}: expected floating point, quantized networks are not read")
    with np.errstate(over="ignore"):
        narrow = np.ascontiguousarray(values, dtype=np.float32)
    if not np.isfinite(narrow).all():
        raise ExportError(f"{name}: {np.count_nonzero(~np.isfinite(narrow))} values are NaN or overflow float32")
    return narrow


def recognise(
    arrays: Arrays, input_shape: Shape | None, zero: int = 0, classes: int | None = None, crop: int = 0
) -> Architecture:
    """Infer the architecture from the arrays' shapes.

    Args:
        arrays: under torchvision's names, prefixes removed.
        input_shape: (C, H, W) of a picture, or None for the stem's usual size.
        zero: the grey level that maps to 0.
        classes: the size of a new classifier, or None to use `fc`.
        crop: see `Architecture.crop`.

    Raises:
        ExportError: the arrays are not a ResNet18. The message names every missing, misshapen or unknown layer.
    """
    first = _shape(arrays, "conv1.weight", 4)
    count = _shape(arrays, "fc.weight", 2)[0] if classes is None else classes
    channels, colours, kernel, _ = first
    if kernel not in USUAL_EDGE:
        raise ExportError(f"conv1 has a kernel of {kernel}×{first[3]}: expected 7×7 or 3×3")
    shape = input_shape or usual_shape(first)
    if shape[0] != colours:
        raise ExportError(f"input {shape_in_words(shape)} has {shape[0]} channels: conv1 reads {colours}")
    try:
        stem = f"{kernel}x{kernel}"
        width = channels / FULL_WIDTH
        network = resnet18(width=width, stem=stem, input_shape=shape, classes=count, zero=zero, crop=crop)
    except RemoteProtocolError as error:
        raise ExportError(f"conv1 has {channels} channels, fc {count} classes: {error}") from error
    specs = [spec for spec in network.tensors(FP32) if classes is None or spec.owner != CLASSIFIER]
    _check_all(arrays, {foreign_name(network, spec): spec.shape for spec in specs})
    return network


def usual_shape(first: Shape) -> Shape:
    """Return the pictures that a first convolution of this shape was designed for."""
    _, colours, kernel, _ = first
    edge = USUAL_EDGE.get(kernel, max(USUAL_EDGE.values()))
    return colours, edge, edge


def _shape(arrays: Arrays, name: str, axes: int) -> Shape:
    if name not in arrays:
        hint = "; --classes N makes a new classifier" if name == "fc.weight" else ""
        raise ExportError(f"no {name}: expected {EXPECTED}; found {_parts(arrays) or 'nothing'}{hint}")
    shape = tuple(arrays[name].shape)
    if len(shape) != axes or 0 in shape:
        raise ExportError(f"{name} is {shape_in_words(shape)}: expected {axes} axes")
    return shape


def _check_all(arrays: Arrays, wanted: Mapping[str, Shape]) -> None:
    known, there = ({module_of(name) for name in names} for names in (wanted, arrays))
    stray = [name for name in arrays if name not in wanted and module_of(name) in known]
    missing = [name for name in wanted if name not in arrays and module_of(name) in there]
    differing = [
        f"{name} {shape_in_words(arrays[name].shape)} (expected {shape_in_words(shape)})"
        for name, shape in wanted.items()
        if name in arrays and arrays[name].shape != shape
    ]
    faults = {
        "unsupported layers": sorted(there - known),
        "unsupported tensors": stray,
        "missing layers": sorted(known - there),
        "missing tensors": missing,
        "wrong shapes": differing,
    }
    problems = [f"{fault}: {_listed(names)}" for fault, names in faults.items() if names]
    if problems:
        raise ExportError(f"not {EXPECTED}; {'; '.join(problems)}")


def _listed(names: Iterable[str]) -> str:
    """List the first `MOST_NAMED` distinct names, and the parent modules of the rest."""
    every = list(dict.fromkeys(names))
    rest = dict.fromkeys(name.partition(".")[0] for name in every[MOST_NAMED:])
    more = f" and {len(every) - MOST_NAMED} more in {', '.join(rest)}" if rest else ""
    return ", ".join(every[:MOST_NAMED]) + more


def _parts(names: Iterable[str]) -> str:
    """List the layers, or their parent modules, in as much detail as `MOST_NAMED` allows."""
    layers = [module_of(name).split(".") for name in names]
    for depth in range(max(map(len, layers), default=0), 0, -1):
        parts = dict.fromkeys(".".join(layer[:depth]) for layer in layers)
        if len(parts) <= MOST_NAMED:
            return ", ".join(parts)
    return _listed(".".join(layer) for layer in layers)
