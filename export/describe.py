"""Summarize a model file: size and operations per layer, totals and metadata."""

from collections.abc import Mapping
from dataclasses import dataclass

from onnx import ModelProto

from bitfleet.export.errors import ExportError
from bitfleet.export.writer import parse, read_metadata
from bitfleet.protocol import networks
from bitfleet.protocol.costs.energy import bops, layer_bops
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.architecture import Architecture, Layer, Shape
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators.provenance import CHANGED_GRAPH, has_changed_graph, keeps_weights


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
