"""Prepare a quantized network for its first round of training, without changing what it computes.

Shapes: O output channels, X the inputs of one output.
"""

from typing import Final

import numpy as np

from bitfleet.protocol.model.architecture import NORM_EPSILON, Architecture, Layer, Norm, Role, Tensors
from bitfleet.protocol.model.precision import Float32, Precision, is_mid_rise
from bitfleet.protocol.model.weight_patch import ONE, dither
from bitfleet.protocol.model.weights import coded_weight

MOST_GAIN: Final = 30.0
"""A channel whose step is further from its layer's is dead. Scaling it fully would overflow the sums of a merge."""
SPREAD: Final = 122 / 128
"""The part of a level's width that its weights are spread over."""
_ON_LEVEL: Final = 1e-3


def trainable(network: Architecture, precision: Precision, tensors: Tensors, *, centres: bool = False) -> Tensors:
    """Give all channels of a layer one step, and spread weights within their levels.

    Codecs have one scale per tensor, so their noise would drown the channels with small steps. Weights that all start
    in the middle of a level would change nothing for a while, and then flip together.

    If only `centres` will train, every weight is spread anew. Devices then get the codes of frozen weights exactly,
    although their base has only eight bits, and no later step corrects it.
    """
    if network.nested or network.norm is not Norm.BATCH:
        return tensors
    found = dict(tensors)
    for layer in network.layers[1:]:
        if layer.norm:
            found |= _of_layer(network, layer, precision, tensors, centres=centres)
    return found


def _of_layer(network: Architecture, layer: Layer, precision: Precision, tensors: Tensors, *, centres: bool) -> Tensors:
    coded = coded_weight(network, layer, precision, tensors)
    weight, mean, variance, log_step = (
        f"{layer.name}.{role}" for role in (Role.WEIGHT, Role.MEAN, Role.VARIANCE, Role.WEIGHT_LOG_STEP)
    )
    levels_OX = tensors[weight].reshape(len(coded.step_O), -1) / coded.step_O[:, None]
    codes_OX = coded.codes_OX.reshape(levels_OX.shape).astype(np.float32)
    # At eight bits, a weight's place within its level is not worth the download.
    if centres or coded.bits == 8 or np.abs(levels_OX - codes_OX).max() < _ON_LEVEL:
        levels_OX = _spread(codes_OX, coded.bits)
    gain_O = np.clip(np.median(coded.step_O) / coded.step_O, 1 / MOST_GAIN, MOST_GAIN)
    gain_O = np.maximum(gain_O, np.sqrt(NORM_EPSILON / (tensors[variance] + NORM_EPSILON)))  # keeps variances ≥ 0
    step_O = coded.step_O * gain_O
    found = {
        weight: (levels_OX * step_O[:, None]).reshape(coded.codes_OX.shape),
        mean: tensors[mean] * gain_O,
        variance: np.maximum((tensors[variance] + NORM_EPSILON) * gain_O**2 - NORM_EPSILON, 0),
        log_step: np.log(step_O),
    }
    return {name: values.astype(np.float32) for name, values in found.items() if name in tensors}


def spread_of(bits: int) -> int:
    """Return the factor for a weight patch's dither, which spans 512."""
    return round(SPREAD * (2 if is_mid_rise(bits) else 1) * ONE / 512)


def _spread(levels_OX: Float32, bits: int) -> Float32:
    """Use the dither that devices know, so that they need not download it."""
    rows, columns = levels_OX.shape
    spread_OX: Float32 = levels_OX + dither(slice(0, rows), columns) * np.float32(spread_of(bits) / ONE)
    if bits == 1:  # the step is the mean magnitude
        spread_OX /= np.abs(spread_OX).mean(axis=1, keepdims=True)
    return spread_OX
