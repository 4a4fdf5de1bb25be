"""The tensors of a network's last layer, as a matrix [O, I + 1] that has the bias in its last column."""

from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.model.architecture import Architecture, Role, Tensors
from bitfleet.protocol.model.initial import derive_profile
from bitfleet.protocol.model.precision import Float32, Precision

UNUSED_BIAS: Final = -100.0
"""The bias of outputs that have no class. It is far below any score but still fits in 32 bits."""


def read_last_layer(network: Architecture, tensors: Tensors) -> Float32:
    owner = network.layers[-1].name
    return np.column_stack([tensors[f"{owner}.{Role.WEIGHT}"], tensors[f"{owner}.{Role.BIAS}"]])


def last_layer_tensors(
    network: Architecture, labels_K: npt.NDArray[np.int64], layer_KJ: npt.NDArray[np.floating]
) -> Tensors:
    """Return the weights and the bias of a last layer in which only `labels_K` are ever predicted."""
    is_kept_K = labels_K < network.classes
    weight_OI = np.zeros((network.classes, layer_KJ.shape[1] - 1), np.float32)
    bias_O = np.full(network.classes, UNUSED_BIAS, np.float32)
    weight_OI[labels_K[is_kept_K]] = layer_KJ[is_kept_K, :-1]
    bias_O[labels_K[is_kept_K]] = layer_KJ[is_kept_K, -1]
    owner = network.layers[-1].name
    return {f"{owner}.{Role.WEIGHT}": weight_OI, f"{owner}.{Role.BIAS}": bias_O}


def last_layer_steps(network: Architecture, precision: Precision, tensors: Tensors) -> Tensors:
    """Fit the last layer's steps. Unused outputs have zero weights, but need a step that fits their bias."""
    owner = network.layers[-1].name
    is_used_O = tensors[f"{owner}.{Role.WEIGHT}"].any(axis=1)
    steps = derive_profile(network, precision, tensors, layer=owner)
    return {name: np.where(is_used_O, each, each.max()) for name, each in steps.items()}
