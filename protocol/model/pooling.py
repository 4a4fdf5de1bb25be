"""The features of a `FEATURES` layer: the roots of the channels' means, and the grid of their layout.

Shapes: P pixels, row by row; G cells, row by row.
"""

from functools import lru_cache
from typing import Final

import numpy as np

from bitfleet.protocol.model.architecture import Architecture, Kind, Shape
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.model.transformer import Transformer

GRID: Final = 4
"""Cells along each side. They tell where in the picture something is, which a mean over all pixels cannot."""


def roots_of(network: Architecture) -> int:
    """Count the classifier's inputs that are roots. They come before the layout. 0 for a network without a layout."""
    pool = network.by_name[network.layers[-1].inputs[0]]
    if isinstance(pool, Transformer):
        return 2 * pool.channels
    return pool.in_shape[0] if pool.kind is Kind.FEATURES else 0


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
    at = np.arange(side)[:, None]
    cell = np.arange(GRID)
    return ((at >= cell * side // GRID) & (at < -(-(cell + 1) * side // GRID))).astype(np.float32)
