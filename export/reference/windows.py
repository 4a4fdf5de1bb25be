"""Sliding windows and grouped sums of products, for both references.

Shapes: N pictures, C channels, H rows, W columns; G groups of channels; O output channels of one group; X inputs of
one output (channels of the group times K·K); P output pixels.
"""

from functools import reduce
from typing import Any

import numpy as np
import numpy.typing as npt
from numpy.lib.stride_tricks import sliding_window_view

from bitfleet.protocol.model.architecture import Kind, Layer
from bitfleet.protocol.model.feature_layers import cell_weights

Values = npt.NDArray[Any]


def maxpool(layer: Layer, x: Values) -> Values:
    """Apply max pooling. Its inputs are non-negative, so zero padding does not affect the result."""
    windows = _windows(layer, _padded(layer, x, 0))
    shifted = (windows[..., row, column] for row, column in np.ndindex(layer.kernel, layer.kernel))
    return reduce(np.maximum, shifted)  # many times as fast as `max` over two short axes


def features(what: Values, where: Values) -> Values:
    """Compute a `FEATURES` layer in floats, before its ReLU."""
    means_NCG = where.reshape(*where.shape[:2], -1) @ cell_weights(where.shape[1:])
    return np.concatenate([np.sqrt(what.mean(axis=(2, 3))), means_NCG.reshape(len(where), -1)], axis=1)


def patches(layer: Layer, x: Values, pad: int = 0) -> Values:
    """Extract the input window of each output pixel (im2col), [N, G, P, X]."""
    padded = _padded(layer, x, pad)
    if layer.kernel == 1:
        inputs_NGXP = _windows(layer, padded).reshape(len(x), layer.groups, x.shape[1] // layer.groups, -1)
        return inputs_NGXP.transpose(0, 1, 3, 2)
    # Gathering by index is twice as fast as copying the windows, which loops over only K values at a time.
    (places_CHWKK,) = _windows(layer, np.arange(padded[:1].size).reshape(padded[:1].shape))
    corners_P1 = places_CHWKK[0, :, :, 0, 0].reshape(-1, 1)
    offsets_G1X = places_CHWKK[:, 0, 0].reshape(layer.groups, 1, -1)
    return padded.reshape(len(x), -1).take(corners_P1 + offsets_G1X, axis=1, mode="wrap")


def convolved(layer: Layer, x: Values, weight_OX: Values, pad: int) -> Values:
    """Compute a convolution's sums, [N, C, H, W]. Faster than with `patches`, because it copies whole rows."""
    weight_GOX = weight_OX.reshape(layer.groups, len(weight_OX) // layer.groups, -1)
    windows = _windows(layer, _padded(layer, x, pad)).transpose(0, 1, 4, 5, 2, 3)
    inputs_NGXP = windows.reshape(len(x), layer.groups, weight_GOX.shape[2], -1)
    return (weight_GOX @ inputs_NGXP).reshape(len(x), *layer.out_shape)


def columns(layer: Layer, weight_OX: Values) -> Values:
    """A weight as [G, X, O], to be multiplied by patches."""
    return weight_OX.reshape(layer.groups, len(weight_OX) // layer.groups, -1).transpose(0, 2, 1)


def planes(layer: Layer, sums_NGPO: Values) -> Values:
    """Sums as [N, C, H, W]."""
    return sums_NGPO.transpose(0, 1, 3, 2).reshape(len(sums_NGPO), *layer.out_shape)


def per_channel(values_C: Values) -> Values:
    """[C] to [C, 1, 1]."""
    return values_C.reshape(-1, 1, 1)


def patch_elements(layer: Layer) -> int:
    """Count the values in one picture's patches."""
    if layer.kind not in {Kind.CONV, Kind.MAXPOOL}:
        return 1
    return layer.in_shape[0] * layer.kernel**2 * layer.out_shape[1] * layer.out_shape[2]


def _padded(layer: Layer, x: Values, pad: int) -> Values:
    edge = (layer.padding, layer.padding)
    return np.pad(x, ((0, 0), (0, 0), edge, edge), constant_values=pad)


def _windows(layer: Layer, padded: Values) -> Values:
    """A view of each output pixel's inputs, [N, C, H, W, K, K]."""
    every = sliding_window_view(padded, (layer.kernel, layer.kernel), axis=(2, 3))
    return every[:, :, :: layer.stride, :: layer.stride]
