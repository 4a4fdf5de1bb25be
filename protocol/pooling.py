"""The features of a `FEATURES` layer: the grid of their layout, and the weight of each kind in a classifier.

Shapes: P pixels, row by row; G cells, row by row; I features.
"""

from functools import lru_cache
from typing import Final

import numpy as np
import numpy.typing as npt

from protocol.architecture import Architecture, Kind, Shape
from protocol.precision import Float32

GRID: Final = 4
"""Cells along each side. They tell where in the picture something is, which a mean over all pixels cannot."""
LAYOUT_SHARE: Final = 0.4
"""The layout's share of the features' variance, as a classifier sees them."""
RIDGE: Final = 0.3
_LEAST_VARIANCE: Final = 1e-6


def roots_of(network: Architecture) -> int:
    """Count the classifier's inputs that are roots. They come before the layout. 0 for a network without a layout."""
    pool = network.by_name[network.layers[-1].inputs[0]]
    return pool.in_shape[0] if pool.kind is Kind.FEATURES else 0


def layout_ridge(variance_I: npt.NDArray[np.float64], roots: int) -> npt.NDArray[np.float64]:
    """Return each feature's λ for ridge regression, given the features' variances."""
    totals = variance_I[:roots].sum() / (1 - LAYOUT_SHARE), variance_I[roots:].sum() / LAYOUT_SHARE
    return RIDGE * np.repeat(np.maximum(totals, _LEAST_VARIANCE), [roots, len(variance_I) - roots])


@lru_cache(maxsize=16)
def cells(shape: Shape) -> Float32:
    """Return float32[P, G] for a (C, H, W): 1 where a pixel is in a cell. Cells overlap unless 4 divides the side."""
    cells_PG: Float32 = np.kron(*map(_spans, shape[1:]))
    cells_PG.flags.writeable = False
    return cells_PG


def cell_weights(shape: Shape) -> Float32:
    """Return the matrix float32[P, G] that averages each cell."""
    weights_PG: Float32 = cells(shape) / cells(shape).sum(axis=0)
    return weights_PG


def _spans(side: int) -> Float32:
    at, cell = np.arange(side)[:, None], np.arange(GRID)
    return ((at >= cell * side // GRID) & (at < -(-(cell + 1) * side // GRID))).astype(np.float32)


def balanced(x_NJ: npt.NDArray[np.float64], roots: int) -> npt.NDArray[np.float64]:
    """Prepare features, each row followed by a 1, for ridge regression in its dual form. Unchanged without `roots`.

    With v as the result, v·xᵀ replaces x·xᵀ, and a solution is a weighted sum of v. That equals centring the features
    and scaling them by `layout_ridge`, such that a tenth of the mean of v·x is the λ of the fleet's classifier.
    """
    if not roots:
        return x_NJ
    x_NI, mean_I = x_NJ[:, :-1], x_NJ[:, :-1].mean(axis=0)
    v_NI = (x_NI - mean_I) / layout_ridge(x_NI.var(axis=0), roots)
    return np.column_stack([v_NI, 10 - 1 / RIDGE - v_NI @ mean_I])
