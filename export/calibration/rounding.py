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
from bitfleet.export.reference import Values, patches
from bitfleet.protocol.model.architecture import Kind, Layer
from bitfleet.protocol.model.precision import MIN_STEP, Float32, fitted_step, is_mid_rise, max_code, quantize_weight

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
    return _rounded_by_factor(weight_OX[:, order], step_O, factor_XX, bits)[:, np.argsort(order)]


def _rounded_by_factor(weight_OX: Float32, step_O: Float32, factor_XX: Float32, bits: int) -> Float32:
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


# --- Weights of few bits whose sums come closest to given targets ---
# With centred inputs X and targets y, and the teacher's weights w₀ as a prior, the error of an output's weights p is
#
#     ‖p·X − y‖² + λ·‖p − w₀‖² = (p − w)·H·(p − w) + const          H = X·Xᵀ + λ·I          w·H = y·Xᵀ + λ·w₀
#
# 1. Solve for the real weights w (ridge regression).
# 2. Round them with GPTQ (`_rounded_by_factor`).
# 3. Move single weights to other levels while that lowers the error, and fit the step (coordinate descent).
#
# H has up to 85 MB. `numpy.linalg` would make three copies of it in float64, so it is factored here in blocks.
#
# Shapes: O output channels, X inputs of one output.

SWEEPS: Final = 3
"""Passes of coordinate descent. Few weights change in a further one."""
MARGINS: Final = (0.05, 2.5)
"""The least and largest size of a one-bit latent weight, relative to the mean. Training can still flip every sign."""


def fitted_levels(products_XX: Float32, targets_XO: Float32, prior_XO: Float32, bits: int) -> Float32:
    """Return latent weights in units of their step, float32[O, X].

    Args:
        products_XX: X·Xᵀ, which is overwritten.
        targets_XO: X·yᵀ.
        prior_XO: w₀.
        bits: of a weight. At one bit, a latent's size is the margin of its sign. Otherwise it is on a level.
    """
    size = len(products_XX)
    damping = np.float32(DAMPING * np.trace(products_XX) / size or 1.0)
    order = np.argsort(np.diagonal(products_XX), kind="stable")
    np.take(products_XX[order], order, axis=1, out=products_XX, mode="clip")
    products_XX[np.diag_indices(size)] += damping
    goal_XO = (targets_XO + damping * prior_XO)[order]
    codes_XO = _rounded_solution(products_XX, goal_XO, bits)
    if bits < 8:
        best_XO = descend(codes_XO, products_XX, goal_XO, bits)
        if bits == 1:
            codes_XO *= _margins(best_XO * codes_XO)
    return codes_XO[np.argsort(order)].T


def _rounded_solution(products_XX: Float32, goal_XO: Float32, bits: int) -> Float32:
    factor_XX = cholesky(products_XX)
    real_OX = solved(factor_XX, goal_XO).T
    step_O = fitted_step(np.ascontiguousarray(real_OX), bits)
    codes_OX = quantize_weight(_rounded_by_factor(real_OX, step_O, factor_XX, bits), step_O, bits)
    return np.ascontiguousarray(codes_OX.T, np.float32)


def descend(codes_XO: Float32, products_XX: Float32, goal_XO: Float32, bits: int) -> Float32:
    """Improve codes in place, given H and w·H. Return each one's best real value if all others stay."""
    reached_XO = products_XX @ codes_XO
    for _ in range(SWEEPS):
        wanted_XO = _in_steps(goal_XO, codes_XO, reached_XO)
        for block in _blocks(len(codes_XO)):
            changes = _changes(codes_XO[block], products_XX[block, block], wanted_XO[block] - reached_XO[block], bits)
            codes_XO[block] += changes
            reached_XO += products_XX[block].T @ changes
    missing_XO = _in_steps(goal_XO, codes_XO, reached_XO) - reached_XO
    return np.asarray(codes_XO + missing_XO / np.diagonal(products_XX)[:, None], np.float32)


def _in_steps(goal_XO: Float32, codes_XO: Float32, reached_XO: Float32) -> Float32:
    """Divide w·H by the step that suits the codes best."""
    step_O = (codes_XO * goal_XO).sum(axis=0) / np.maximum((codes_XO * reached_XO).sum(axis=0), MIN_STEP)
    return np.asarray(goal_XO / np.maximum(step_O, MIN_STEP))


def _changes(codes_XO: Float32, products_XX: Float32, missing_XO: Float32, bits: int) -> Float32:
    changes_XO = np.zeros_like(codes_XO)
    limit = max_code(bits)
    for at, products_X in enumerate(products_XX):
        best_O = codes_XO[at] + (missing_XO[at] - products_X[:at] @ changes_XO[:at]) / products_X[at]
        nearest_O = 2 * np.floor(best_O / 2) + 1 if is_mid_rise(bits) else np.rint(best_O)
        changes_XO[at] = np.minimum(np.maximum(nearest_O, -limit), limit) - codes_XO[at]
    return changes_XO


def _margins(sizes_XO: Float32) -> Float32:
    """Limit the sizes, and give them a mean of 1, since that mean is the step of one-bit weights."""
    limited_XO = np.clip(sizes_XO / np.maximum(np.abs(sizes_XO).mean(axis=0), MIN_STEP), *MARGINS)
    return np.asarray(limited_XO / limited_XO.mean(axis=0))


def cholesky(products_XX: Float32) -> Float32:
    """Return the lower triangular L with L·Lᵀ = H."""
    factor_XX = np.zeros_like(products_XX)
    for block in _blocks(len(products_XX)):
        first = block.start
        rest = products_XX[first:, block] - factor_XX[first:, :first] @ factor_XX[block, :first].T
        corner = np.linalg.cholesky(rest[:TOGETHER])
        factor_XX[block, block] = corner
        factor_XX[block.stop :, block] = rest[TOGETHER:] @ np.linalg.inv(corner).T
    return factor_XX


def solved(factor_XX: Float32, goal_XO: Float32) -> Float32:
    """Solve L·Lᵀ·w = goal, by forward and back substitution."""
    found_XO = goal_XO.copy()
    corners = [(block, np.linalg.inv(factor_XX[block, block])) for block in _blocks(len(factor_XX))]
    for block, inverse in corners:
        found_XO[block] = inverse @ (found_XO[block] - factor_XX[block, : block.start] @ found_XO[: block.start])
    for block, inverse in reversed(corners):
        found_XO[block] = inverse.T @ (found_XO[block] - factor_XX[block.stop :, block].T @ found_XO[block.stop :])
    return found_XO


def _blocks(size: int) -> list[slice]:
    return [slice(first, first + TOGETHER) for first in range(0, size, TOGETHER)]
