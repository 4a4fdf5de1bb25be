"""A transformer's features, with unquantized weights.

Shapes: T tokens, C channels, H heads, D channels of a head.
"""

from math import sqrt

import numpy as np

from bitfleet.export.arithmetic import UInt8
from bitfleet.export.positions import resize_positions
from bitfleet.export.reference.windows import Values, patches
from bitfleet.protocol.model.feature_layers import LAYER_NORM_EPSILON, TRANSFORMER_BLOCKS, Transformer
from bitfleet.protocol.model.initial import INITIAL_REACH
from bitfleet.protocol.model.precision import Float32


def transformer_features(row: Transformer, weight: Float32, picture_CHW: UInt8) -> Float32:
    """Return one picture's features, before their ReLU."""
    parameters = row.split_weight(weight)

    def linear(name: str, x_TC: Values) -> Values:
        bias_O = parameters[f"{name}.bias"]
        return x_TC @ parameters[f"{name}.weight"].reshape(len(bias_O), -1).T + bias_O

    def normalise(name: str, x_TC: Values) -> Values:
        normal_TC = (x_TC - x_TC.mean(axis=1, keepdims=True)) / np.sqrt(
            x_TC.var(axis=1, keepdims=True) + LAYER_NORM_EPSILON
        )
        return normal_TC * parameters[f"{name}.weight"] + parameters[f"{name}.bias"]

    x_TC = linear("patches", patches(row, picture_CHW[None].astype(np.float32))[0, 0])
    x_TC = np.vstack([parameters["class_token"], x_TC + resize_positions(parameters["positions"], row.grid)])
    for block in range(TRANSFORMER_BLOCKS):
        joined = linear(f"{block}.qkv", normalise(f"{block}.norm1", x_TC))
        x_TC += linear(f"{block}.projection", _attend(joined, row.heads))
        expanded = linear(f"{block}.expansion", normalise(f"{block}.norm2", x_TC))
        x_TC += linear(f"{block}.reduction", _gelu(expanded))
    x_TC = normalise("norm", x_TC)
    return np.concatenate([x_TC[0], -x_TC[0], (x_TC[1:].mean(axis=0) + INITIAL_REACH) / 2])


def _attend(joined: Values, heads: int) -> Values:
    query_HTD, key_HTD, value_HTD = joined.reshape(len(joined), 3, heads, -1).transpose(1, 2, 0, 3)
    scores_HTT = query_HTD @ key_HTD.transpose(0, 2, 1)
    shares_HTT = np.exp(scores_HTT - scores_HTT.max(axis=2, keepdims=True))
    mixed_HTD = shares_HTT @ value_HTD / shares_HTT.sum(axis=2, keepdims=True)
    return mixed_HTD.transpose(1, 0, 2).reshape(len(joined), -1)


def _gelu(x: Values) -> Values:
    """The approximation of D. Hendrycks and K. Gimpel, arXiv 1606.08415, because NumPy has no error function."""
    return x / 2 * (1 + np.tanh(sqrt(2 / np.pi) * x * (1 + 0.044715 * x * x)))
