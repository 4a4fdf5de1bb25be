"""Round a layer's weights jointly to minimize the error of its outputs.

Let w be the weights of an output, p the multiples of its step that replace them, and X the inputs that the layer
had over all windows. Its sums change by

    ‖(w − p)·X‖² = ‖(w − p)·L‖²          L·Lᵀ = X·Xᵀ, L lower triangular

where column j of L concerns only weight j and those after it. So weights are rounded from the last to the first, each
after compensating for the rounding errors of the later ones: GPTQ (E. Frantar et al., ICLR 2023,
arXiv 2210.17323), in the form given by J. Chen et al. (arXiv 2507.18553). Weights of the inputs that vary most come
first, while all others can still make up for them.

A shift of all sums does not matter before a normalisation, which is recalibrated, so X is centred there.

Shapes: O output channels, X inputs of one output, P windows, G groups of channels.
"""

from typing import Final

import numpy as np

from bitfleet.export.calibration.walk import parts
from bitfleet.export.reference.windows import Values, patches
from bitfleet.protocol.model.architecture import Kind, Layer
from bitfleet.protocol.model.precision import Float32, quantize_weight

DAMPING: Final = 0.1
"""Added to the diagonal of X·Xᵀ, relative to its mean. A few hundred pictures barely exercise some inputs."""
MIN_WINDOWS: Final = 0.5
"""The minimum number of windows per input. With fewer, the rounding overfits the calibration pictures."""
WINDOWS: Final = 1 << 15
"""The number of windows sampled. More would take proportionally longer and change little."""
PRECISION: Final = 1e-3
"""Added to each centred diagonal entry, relative to its uncentred value, so that rounding errors leave it positive."""
TOGETHER: Final = 128
"""The block size. The errors of a block are propagated to the remaining weights in one matrix product."""


def suffices(layer: Layer, x: Values, inputs: int) -> bool:
    """Whether a layer's input x, float32[N, …], has enough windows to round its weights jointly."""
    return _windows(layer, x) >= MIN_WINDOWS * inputs


def rounded_layer(layer: Layer, x: Values, weight_OX: Float32, step_O: Float32, bits: int) -> Float32:
    """Round a layer's weight, float32[O, …], to multiples of its steps, given the layer's input x, float32[N, …]."""
    inputs = weight_OX[0].size
    groups = zip(
        weight_OX.reshape(layer.groups, -1, inputs),
        step_O.reshape(layer.groups, -1),
        _products(layer, x, inputs).astype(np.float32),
        strict=True,
    )
    return np.concatenate([rounded(*group, bits) for group in groups]).reshape(weight_OX.shape)


def rounded(weight_OX: Float32, step_O: Float32, products_XX: Values, bits: int) -> Float32:
    """Round weights, float32[O, X], to multiples of their steps, given the inputs' Gram matrix X·Xᵀ."""
    size = len(products_XX)
    order = np.argsort(np.diagonal(products_XX), kind="stable")
    damped_XX = products_XX[np.ix_(order, order)]
    damped_XX[np.diag_indices(size)] += DAMPING * np.trace(products_XX) / size or 1.0
    factor_XX = np.linalg.cholesky(damped_XX).astype(np.float32)
    return rounded_by_factor(weight_OX[:, order], step_O, factor_XX, bits)[:, np.argsort(order)]


def rounded_by_factor(weight_OX: Float32, step_O: Float32, factor_XX: Float32, bits: int) -> Float32:
    """Round weights from the last to the first, given L."""
    changes_OX = np.zeros_like(weight_OX)
    rounded_OX = np.empty_like(weight_OX)
    for end in range(len(factor_XX), 0, -TOGETHER):
        start = max(0, end - TOGETHER)
        taken_up_XO = np.ascontiguousarray((changes_OX[:, end:] @ factor_XX[end:, start:end]).T)
        for at in reversed(range(start, end)):
            wanted_O = weight_OX[:, at] + taken_up_XO[at - start] / factor_XX[at, at]
            rounded_OX[:, at] = quantize_weight(wanted_O, step_O, bits) * step_O
            changes_OX[:, at] = weight_OX[:, at] - rounded_OX[:, at]
            taken_up_XO[: at - start] += np.outer(factor_XX[at, start:at], changes_OX[:, at])
    return rounded_OX


def _windows(layer: Layer, x: Values) -> int:
    return len(x) * (1 if layer.kind is Kind.LINEAR else layer.out_shape[1] * layer.out_shape[2])


def _products(layer: Layer, x: Values, inputs: int) -> Values:
    """X·Xᵀ of every group over up to about `WINDOWS` windows, float64[G, X, X]."""
    if layer.kind is Kind.LINEAR:
        inputs_PX = x.reshape(-1, inputs)
        return (inputs_PX.T @ inputs_PX)[None].astype(np.float64)
    share = WINDOWS / _windows(layer, x)
    rng = np.random.default_rng(0)
    products_GXX = np.zeros((layer.groups, inputs, inputs))
    sums_GX = np.zeros((layer.groups, inputs))
    count = 0
    for part in parts(layer, x):
        windows_GPX = patches(layer, part).swapaxes(0, 1).reshape(layer.groups, -1, inputs)
        if share < 1:
            windows_GPX = windows_GPX[:, rng.random(windows_GPX.shape[1]) < share]
        for group, windows_PX in enumerate(windows_GPX):
            products_GXX[group] += windows_PX.T @ windows_PX
        sums_GX += windows_GPX.sum(axis=1, dtype=np.float64)
        count += windows_GPX.shape[1]
    if layer.norm:
        squares_GX = np.diagonal(products_GXX, axis1=1, axis2=2).copy()
        products_GXX -= sums_GX[:, :, None] * (sums_GX[:, None] / count)
        products_GXX[:, np.arange(inputs), np.arange(inputs)] += PRECISION * squares_GX
    return products_GXX
