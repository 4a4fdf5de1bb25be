"""Fake quantization, with one fused autograd function per quantizer.

Codes are those of `protocol.model.precision` and `protocol.model.weights` bit for bit; gradients are straight-through.
Learned steps are natural logarithms λ = log s: they stay positive, and averaging λ over devices averages s
geometrically.
"""

from bitfleet.edge.training.grids import BINARY_CLIP
from bitfleet.edge.training.reference.quantizers.activations import (
    quantize_activation,
    quantize_relu6,
    quantize_sign,
    quantize_with_offset,
)
from bitfleet.edge.training.reference.quantizers.blocks import step_of
from bitfleet.edge.training.reference.quantizers.weights import nested_weight, quantize_weight, standardized, unit_of

__all__ = [
    "BINARY_CLIP",
    "nested_weight",
    "quantize_activation",
    "quantize_relu6",
    "quantize_sign",
    "quantize_weight",
    "quantize_with_offset",
    "standardized",
    "step_of",
    "unit_of",
]
