"""Recognize a model of ours whose graph another program has changed. ONNX tools keep the metadata when they do.

The graph is compared with what the metadata implies, so this works for files of every release. It does not notice other
values in the same constants, which leave the bits and the cost as they are.
"""

from collections.abc import Sequence
from typing import Final

from bitfleet.protocol import networks
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import INPUT, Layer
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.operators import DOMAIN, onnx_file

FOREIGN: Final = "foreign:"
"""How a measurement begins the architecture of another program's model. Its file name stands in for the precision."""
CHANGED_GRAPH: Final = (
    "another program has changed this model's graph, so its metadata no longer describes it:"
    " expected the file as bitfleet wrote it"
)
_PROBABILITIES: Final = frozenset({"Softmax", "LogSoftmax", "Sigmoid"})
"""No file of ours ends with one of these. Their input often has a name like ours, such as `logits_raw`."""


def has_changed_graph(model: bytes) -> bool:
    """False for a file that is damaged or has none of our metadata, since its readers say more about that."""
    try:
        metadata = onnx_file.metadata(model)
        precision = Precision.parse(metadata["bitfleet.precision"])
        layers = networks.parse(metadata["bitfleet.architecture"]).at(precision).layers
        graph = onnx_file.Model(model)
        producer, domains = onnx_file.producer_and_domains(model)
    except (LookupError, ValueError, ProtocolError):
        return False
    if producer != "bitfleet" or not domains <= {"", DOMAIN}:
        return True
    if any(node.operator in _PROBABILITIES and set(node.outputs) & set(graph.outputs) for node in graph.nodes):
        return True
    owners = (INPUT, "pictures", "logits", *(layer.name for layer in layers))  # we name each value after its layer
    has_foreign_node = any(not name.startswith(owners) for node in graph.nodes for name in node.outputs)
    return has_foreign_node or any(_is_stored_wider(graph, layer, precision) for layer in layers)


def keeps_weights(model: bytes, layers: Sequence[Layer], precision: Precision) -> bool:
    """Whether each layer still has its weights, under their name and at their width."""
    graph = onnx_file.Model(model)
    names = graph.constants.keys() | {name for node in graph.nodes for name in node.outputs}
    weighted = (layer for layer in layers if layer.weight_shape)
    return all(f"{layer.name}.weight" in names and not _is_stored_wider(graph, layer, precision) for layer in weighted)


def _is_stored_wider(graph: onnx_file.Model, layer: Layer, precision: Precision) -> bool:
    """Folding constants unpacks narrow weights."""
    weight = graph.constants.get(f"{layer.name}.weight")
    return weight is not None and weight.kind == onnx_file.INT8 and precision.bits_of(pinned=layer.pinned) < 8
