"""Estimate a network's arithmetic and memory energy on a custom chip built for its bit widths.

Arithmetic at 45 nm, 0.9 V: M. Horowitz, "Computing's Energy Problem (and what we can do about it)", ISSCC 2014. A
Raspberry Pi uses a few hundred times as much, and about the same at most bit widths. See `protocol.costs.boards` for
real devices.
"""

from dataclasses import dataclass
from math import prod
from typing import Final

from bitfleet.protocol.model.architecture import Architecture, Layer
from bitfleet.protocol.model.precision import Precision

FP32_MULTIPLY_ADD_PJ: Final = 3.7 + 0.9
INT8_MULTIPLY_ADD_PJ: Final = 0.2 + 0.03
DRAM_WORD_PJ: Final = 640.0
"""The energy to read or write one 32-bit word in DRAM."""
TRAINING_PASSES: Final = 3.0
"""Training costs three inferences: the forward pass, the activation gradients and the weight gradients."""
MOMENT_PICTURES: Final = 256
"""The number of pictures used to measure moments after training. Using all pictures does not improve accuracy."""

MJ_PER_J: Final = 1000.0
_MJ_PER_PJ: Final = 1e-9
_CHANNEL_BYTES: Final = 13
"""A channel's scale and bias, and its share of the graph. Files of ResNet18 and MobileNetV2 have 11 to 13."""


@dataclass(frozen=True, slots=True)
class InferenceEnergy:
    """Modelled energy of one inference of one picture, in millijoules."""

    arithmetic_mj: float
    memory_mj: float

    @property
    def total_mj(self) -> float:
        return self.arithmetic_mj + self.memory_mj


def inference_energy(network: Architecture, precision: Precision) -> InferenceEnergy:
    """Energy of one inference: every multiply-add, every weight read once, every activation written and read.

    Integer arithmetic scales with the product of its widths, b_w·b_a/64; if only the weights are quantized, the
    arithmetic is floating point. Layers that `precision` drops are not counted.
    """
    rows = network.at(precision)
    arithmetic_pj = sum(layer.multiply_adds * _multiply_add_pj(rows, layer, precision) for layer in rows.layers)
    bits = sum(_weight_bits(layer, precision) + 2 * _activation_bits(rows, layer, precision) for layer in rows.layers)
    return InferenceEnergy(arithmetic_pj * _MJ_PER_PJ, bits / 32 * DRAM_WORD_PJ * _MJ_PER_PJ)


def bops(network: Architecture, precision: Precision) -> int:
    """Bit operations of one inference: multiply-adds × bits of a weight × bits of an input activation.

    As counted by C. Baskin et al., "UNIQ", ACM TOCS 2021, arXiv 1804.10969, without the accumulator's share; fp32 is
    32·32 per multiply-add. A convolution of a ResNet18 at W4A4 counts 4·4. Shortcuts, and layers that read the picture
    or a wide activation, count more.
    """
    rows = network.at(precision)
    return sum(layer_bops(rows, layer, precision) for layer in rows.layers)


def layer_bops(rows: Architecture, layer: Layer, precision: Precision) -> int:
    """Count the bit operations of one layer of `network.at(precision)`."""
    return layer.multiply_adds * precision.bits_of(pinned=layer.pinned) * _input_bits(rows, layer, precision)


def training_energy_mj(network: Architecture, samples: int) -> float:
    """Estimate the energy of one epoch over `samples` pictures. Training uses fp32 arithmetic at every precision."""
    per_picture_pj = TRAINING_PASSES * network.multiply_adds * FP32_MULTIPLY_ADD_PJ
    return samples * per_picture_pj * _MJ_PER_PJ


def passes_of(epochs: int, samples: int) -> float:
    """Return the cost of a task in training epochs, including the forward pass that measures moments.

    Moments are measured on `MOMENT_PICTURES` pictures, or on all pictures if `epochs` is 0.
    """
    measured = min(samples, MOMENT_PICTURES) if epochs else samples
    return epochs + measured / samples / TRAINING_PASSES


def model_bytes(network: Architecture, precision: Precision) -> int:
    """Return the size of the weights when each is packed at its bit width."""
    return -(-sum(_weight_bits(layer, precision) for layer in network.layers) // 8)


def backbone_bytes(network: Architecture, precision: Precision) -> int:
    """Estimate the size of a file without its classifier: `model_bytes`, and what every channel adds to that."""
    *backbone, classifier = network.layers
    channels = sum(layer.weight_shape[0] for layer in backbone if layer.weight_shape is not None)
    return model_bytes(network, precision) - _weight_bits(classifier, precision) // 8 + _CHANNEL_BYTES * channels


def _multiply_add_pj(rows: Architecture, layer: Layer, precision: Precision) -> float:
    if precision.activation_bits > 8:
        return FP32_MULTIPLY_ADD_PJ
    widths = precision.bits_of(pinned=layer.pinned) * _input_bits(rows, layer, precision)
    return INT8_MULTIPLY_ADD_PJ * widths / 64


def _input_bits(rows: Architecture, layer: Layer, precision: Precision) -> int:
    return rows.activation_bits(rows.scale_of(layer.inputs[0]), precision)


def _weight_bits(layer: Layer, precision: Precision) -> int:
    shape = layer.weight_shape
    return 0 if shape is None else prod(shape) * precision.bits_of(pinned=layer.pinned)


def _activation_bits(rows: Architecture, layer: Layer, precision: Precision) -> int:
    """Return the size of a layer's output in bits. Logits are floats."""
    return prod(layer.out_shape) * (rows.activation_bits(layer.scale, precision) if layer.scale else 32)
