"""Find weights of few bits whose sums come closest to given targets.

With centred inputs X and targets y, and the teacher's weights w₀ as a prior, the error of an output's weights p is

    ‖p·X − y‖² + λ·‖p − w₀‖² = (p − w)·H·(p − w) + const          H = X·Xᵀ + λ·I          w·H = y·Xᵀ + λ·w₀

1. Solve for the real weights w (ridge regression).
2. Round them with GPTQ (`rounding`).
3. Move single weights to other levels while that lowers the error, and fit the step (coordinate descent).

H has up to 85 MB. `numpy.linalg` would make three copies of it in float64, so it is factored here in blocks.

Shapes: O output channels, X inputs of one output.
"""

from typing import Final

import numpy as np

from bitfleet.export.calibration.rounding import DAMPING, TOGETHER, rounded_by_factor
from bitfleet.protocol.model.precision import MIN_STEP, Float32, fitted_step, is_mid_rise, max_code, quantize_weight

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
    codes_OX = quantize_weight(rounded_by_factor(real_OX, step_O, factor_XX, bits), step_O, bits)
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
