"""Expose values from inside the Scan that runs a transformer on each picture."""

from collections.abc import Sequence

from bitfleet.protocol.operators.onnx_file import (
    _NODE,
    _OUTPUT,
    FLOAT,
    Model,
    Node,
    _field,
    _Fields,
    _number,
    with_output,
)

_SCAN = "Scan"
_BODY = 6
"""The field of an attribute that holds a graph."""


def with_last_values(file: bytes, operators: Sequence[str]) -> bytes:
    """Add an output for each operator, named after it: the float result of its last node, for each picture.

    Raises ValueError or LookupError if the file has no Scan with these operators.
    """
    model = Model(file)
    (scan,) = (node for node in model.nodes if node.operator == _SCAN)
    (at,) = (at for at, attribute in enumerate(scan.attributes) if _Fields(attribute).messages[_BODY])
    (body,) = _Fields(scan.attributes[at]).messages[_BODY]
    last = {node.operator: node.outputs[0] for node in map(Node.parse, _Fields(body).messages[_NODE])}
    is_float = _field(2, _field(1, _number(1, FLOAT)))
    outputs = b"".join(_field(_OUTPUT, _field(1, last[name].encode()) + is_float) for name in operators)
    scan.attributes[at] = bytes(scan.attributes[at]) + _field(_BODY, outputs)  # readers merge repeated messages
    scan.outputs += operators
    edited = model.serialized("bitfleet.unused", ())
    for name in operators:
        edited = with_output(edited, name, FLOAT)
    return edited
