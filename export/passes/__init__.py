"""Write a network's constants as an ONNX file.

    float     float_numbers   → float_arithmetic                  → attach_metadata
    integer   integer_numbers → integer_arithmetic → pack_weights → attach_metadata

The ONNX checker runs after each pass. `attach_metadata` is called separately at the end, because the metadata includes
the result of checking the finished graph.
"""

from bitfleet.export.graph import float_numbers, integer_numbers
from bitfleet.export.passes.float_arithmetic import float_model
from bitfleet.export.passes.integer_arithmetic import integer_model
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision


def to_onnx(architecture: Architecture, precision: Precision, tensors: Tensors) -> bytes:
    """Build an ONNX file with packed weights and no metadata.

    Raises:
        ExportError: the tensors do not fit the network, or a pass produced an invalid model.
    """
    if precision.is_float:
        return float_model(float_numbers(architecture, precision, tensors))
    return integer_model(integer_numbers(architecture, precision, tensors))
