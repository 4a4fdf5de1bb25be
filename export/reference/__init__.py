"""A simple, slow NumPy implementation of the network, against which exported models are checked."""

from bitfleet.export.reference.networks import FloatNetwork, IntegerNetwork
from bitfleet.protocol.model.architecture import Architecture, Tensors
from bitfleet.protocol.model.precision import Precision

__all__ = ["FloatNetwork", "IntegerNetwork", "Reference", "reference_of"]

Reference = FloatNetwork | IntegerNetwork


def reference_of(architecture: Architecture, precision: Precision, tensors: Tensors) -> Reference:
    """Build the reference for a network's tensors at a precision.

    Raises:
        ExportError: the tensors do not fit the network.
    """
    if precision.is_float:
        return FloatNetwork.of(architecture, tensors)
    return IntegerNetwork.of(architecture, precision, tensors)
