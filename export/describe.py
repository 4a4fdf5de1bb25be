"""Describe an exported model: what its layers take, and how to run it in any runtime."""

import json
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from types import MappingProxyType
from typing import Final

from onnx import ModelProto

from bitfleet.export.errors import ExportError
from bitfleet.export.writer import LOGITS, OPSET, PICTURES, RUNTIME, RUNTIME_FOR_BITS, parse, read_metadata
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import regions
from bitfleet.protocol.classifier.confidence import CENTRES, CLASS_LIMITS, SCALE, UNKNOWN, Centres
from bitfleet.protocol.classifier.metadata import PREFIX, parse_class_names
from bitfleet.protocol.classifier.thresholds import THRESHOLDS
from bitfleet.protocol.costs.energy import bops, layer_bops
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import Architecture, Layer, Shape
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators.provenance import CHANGED_GRAPH, has_changed_graph, keeps_weights
from bitfleet.protocol.text import printable

# --- Size and operations per layer, totals and metadata ---


@dataclass(frozen=True, slots=True)
class Row:
    """The size and cost of one layer.

    Attributes:
        weight_shape, weight_bits: None for a layer without weights.
        activation_bits: the bit width of its output; None for logits.
        stored_bytes: the size of its constants in the file.
        multiply_adds: per picture.
        bops: bit operations, as counted by `protocol.costs.energy.bops`.
    """

    name: str
    kind: str
    weight_shape: Shape | None
    weight_bits: int | None
    activation_bits: int | None
    stored_bytes: int
    multiply_adds: int
    bops: int


@dataclass(frozen=True, slots=True)
class Description:
    """A summary of a model file. `file_bytes` also includes shared constants and the graph itself."""

    rows: tuple[Row, ...]
    file_bytes: int
    multiply_adds: int
    bops: int
    metadata: Mapping[str, str]


def describe(model: bytes, *, may_be_changed: bool = False) -> Description:
    """Read a file that bitfleet wrote. With `may_be_changed`, another program may have changed all but its weights.

    Raises:
        ExportError: the file is not ONNX, has no bitfleet metadata, or was changed by another program.
    """
    proto = parse(model)
    architecture, precision, metadata = identify(proto)
    table = architecture.at(precision)
    if has_changed_graph(model) and not (may_be_changed and keeps_weights(model, table.layers, precision)):
        raise ExportError(CHANGED_GRAPH)
    rows = tuple(_row(table, layer, precision, proto) for layer in table.layers)
    return Description(rows, len(model), table.multiply_adds, bops(architecture, precision), metadata)


def identify(model: ModelProto) -> tuple[Architecture, Precision, dict[str, str]]:
    """Return a model's architecture, precision and metadata.

    Raises:
        ExportError: the metadata is missing or names an unknown architecture or precision, or a target.
    """
    metadata = read_metadata(model)
    if "target" in metadata:
        raise ExportError(f"this file is for {metadata['target']}: expected the exact model that it was made from")
    try:
        return networks.parse(metadata["architecture"]), Precision.parse(metadata["precision"]), metadata
    except KeyError as error:
        raise ExportError(
            f"the model has no bitfleet metadata ({error} is missing): expected an exported file"
        ) from error
    except RemoteProtocolError as error:
        raise ExportError(f"the model's metadata: {error}") from error


def _row(rows: Architecture, layer: Layer, precision: Precision, model: ModelProto) -> Row:
    constants = (item for item in model.graph.initializer if item.name.startswith(f"{layer.name}."))
    stored_bytes = sum(len(item.raw_data) for item in constants)
    weight_bits = None if layer.weight_shape is None else precision.bits_of(pinned=layer.pinned)
    return Row(
        name=layer.name,
        kind=str(layer.kind),
        weight_shape=layer.weight_shape,
        weight_bits=weight_bits,
        activation_bits=rows.activation_bits(layer.scale, precision) if layer.scale else None,
        stored_bytes=stored_bytes,
        multiply_adds=layer.multiply_adds,
        bops=layer_bops(rows, layer, precision),
    )


# --- Instructions for running it, used in its metadata, doc string and card ---

CLASS_NAMES: Final = "class_names"
"""Metadata key of the classes' names: a JSON list of strings, in the order of the logits."""
MOST_LISTED: Final = 1000
"""The maximum number of classes listed in a doc string or card. The metadata lists all of them."""

RUNTIMES: Final = {
    "ONNX Runtime {oldest} or later": True,
    "the reference evaluator of onnx 1.24": True,
    "OpenVINO 2026.5": False,
}
"""Runtimes that load fp32 models, and whether they load integer ones, too.

This was determined by running every family of networks at fp32, W8A8, W4A8 and W1A1 on random pictures in each: integer
logits are equal in every bit. OpenVINO reads the scales of a QLinearConv's weights along the wrong axis, so it rejects
one scale per output channel.
"""

_FOR_ONNX_RUNTIME: Final = f"Written for ONNX opset {OPSET}, and ONNX Runtime {RUNTIME} or later."
_NONE: Final = MappingProxyType[str, str]({})
_CHANNELS: Final = {1: "grayscale", 3: "RGB"}
_VALUES: Final = "0 to 255, not normalized"
_FILTER: Final = "bicubic with antialiasing, or INTER_AREA in OpenCV"
_SQUEEZED: Final = _FILTER + ", aspect ratio not kept"
_CROPPED: Final = _FILTER + ", after cutting out the middle: {crop}% of the largest part with this aspect ratio"
_NEARLY: Final = "; if at most 4 pixels are missing, repeat edge pixels instead"
"""This describes what `datasets.fit` does."""


def picture_facts(architecture: Architecture) -> dict[str, str]:
    """Describe the expected input as metadata entries."""
    channels, height, width = architecture.input_shape
    crop = {"picture_crop": str(architecture.crop)} if architecture.crop else {}
    levels = {"picture_levels": str(architecture.levels)} if architecture.levels else {}
    return {
        "picture_channels": _CHANNELS.get(channels, f"{channels} channels"),
        "picture_size": f"{width}x{height}",
        "picture_values": _VALUES,
        "picture_resizing": (_CROPPED.format(crop=architecture.crop) if crop else _SQUEEZED) + _NEARLY,
        **crop,
        **levels,
    }


def class_names_text(names: tuple[str, ...], architecture: Architecture, spare: Collection[int] = frozenset()) -> str:
    """Encode class names for the metadata. Names of `spare` outputs are empty, or omitted at the end.

    Raises:
        ExportError: there is not one name for each class.
    """
    named = {index for index, name in enumerate(names) if name}
    whole = named | set(spare) == set(range(architecture.classes)) and bool(named)
    if not whole or len(set(filter(None, names))) != len(named):
        raise ExportError(
            f"{len(names)} class names, {len(set(filter(None, names)))} of them different: expected one for each of"
            f" {architecture.classes} classes"
        )
    text = json.dumps(names, ensure_ascii=False)
    return text.encode(errors="backslashreplace").decode()  # folder names may hold bytes that are not UTF-8


def read_class_names(facts: Mapping[str, str]) -> tuple[str, ...]:
    """Return the class names in a file's metadata, if any.

    Raises:
        ExportError: the entry is not a list of names.
    """
    names = parse_class_names(facts)
    if names is None:
        raise ExportError(f"metadata {CLASS_NAMES} = {facts[CLASS_NAMES][:80]!r}: expected a JSON list of names")
    return names


def runtimes(precision: Precision) -> str:
    """Which of `RUNTIMES` load a model, and which do not."""
    loading = [name for name, integers in RUNTIMES.items() if integers or precision.is_float]
    others = [name for name in RUNTIMES if name not in loading]
    oldest = RUNTIME_FOR_BITS.get(precision.weight_bits, RUNTIME)
    text = f"Written for ONNX opset {OPSET}. Runs in {', '.join(loading[:-1])} and {loading[-1]}".format(oldest=oldest)
    return f"{text}; not in {', '.join(others)}, which loads fp32 models." if others else f"{text}."


def _brightness(architecture: Architecture) -> Iterator[str]:
    if architecture.levels:
        black, white = architecture.levels
        yield (
            f"If a picture has more than 8 bits, first turn each value v into floor(256 * (v - {black:g}) /"
            f" {white - black:g}), limited to 0 to 255."
        )


def _confidence(architecture: Architecture, precision: Precision, facts: Mapping[str, str]) -> Iterator[str]:
    if SCALE in facts:
        yield "The softmax of the logits is the confidence, fitted on validation pictures."
    if THRESHOLDS in facts:
        yield f"Predict {UNKNOWN} if the best class's softmax is below its number in the metadata {PREFIX}{THRESHOLDS}."
    features = architecture.at(precision).layers[-1].inputs[0]
    if regions.REGIONS_KEY in facts:
        yield (
            f"Predict {UNKNOWN} if the uint8 tensor {features}, added as an output, is outside every region in the"
            f" metadata {PREFIX}{regions.REGIONS_KEY}, a JSON list. With x as the tensor's first values, and"
            " v = weights * (x - centre), that is if v @ v - factors @ (directions @ v)**2 > limit. In Base64 are"
            " centre and weights as uint8, and directions as rows of int8."
        )
    elif centres := Centres.parse(facts):
        limit = f"its limit in {PREFIX}{CLASS_LIMITS}" if centres.class_limits else f"{centres.limit:.0f}"
        yield (
            f"Predict {UNKNOWN} if the uint8 tensor {features}, added as an output, has a squared distance"
            f" from every centre in the metadata {PREFIX}{CENTRES} that is above {limit}. The centres are in"
            " Base64, separated by spaces; compare as many values as a centre has."
        )


def instructions(
    architecture: Architecture, precision: Precision, names: Sequence[str] = (), metadata: Mapping[str, str] = _NONE
) -> list[str]:
    """Describe the runtime, the input and the output in a sentence or two each."""
    classes = sum(map(bool, names)) or architecture.classes
    spare = f", {classes:,} of them for classes" if classes < architecture.classes else ""
    facts = picture_facts(architecture)
    shape = ", ".join(map(str, architecture.input_shape))
    width, height = facts["picture_size"].split("x")
    pixels = f"{facts['picture_channels']}, {width} pixels wide and {height} high, values {_VALUES}"
    return [
        _FOR_ONNX_RUNTIME if architecture.is_frozen else runtimes(precision),
        f"Input {PICTURES}: uint8[N, {shape}], {pixels}. Resize pictures to this size ({facts['picture_resizing']}).",
        *_brightness(architecture),
        f"Output {LOGITS}: float32[N, {architecture.classes}]{spare}. The index of the largest value is the class.",
        *_confidence(architecture, precision, metadata),
    ]


def numbered_classes(names: Sequence[str]) -> str:
    """List up to `MOST_LISTED` classes as `0 cat, 1 dog, 2 bird`, skipping empty names."""
    more = f" and {len(names) - MOST_LISTED:,} more" if len(names) > MOST_LISTED else ""
    return ", ".join(f"{index} {name}" for index, name in enumerate(names[:MOST_LISTED]) if name) + more


def doc_string(
    architecture: Architecture, precision: Precision, names: tuple[str, ...] | None, metadata: Mapping[str, str] = _NONE
) -> str:
    """Build the model's doc string, which viewers such as Netron display."""
    classes = [f"Classes: {numbered_classes([printable(name) for name in names])}."] if names else []
    return "\n".join(
        [
            "Image classifier, exported by bitfleet.",
            *instructions(architecture, precision, names or (), metadata),
            *classes,
        ]
    )
