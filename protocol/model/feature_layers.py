"""The two kinds of layer that give a classifier its features: a pooling, and a frozen vision transformer.

A `FEATURES` layer joins the roots of the channels' means with the grid of their layout.
Shapes: P pixels, row by row; G cells, row by row.

A `Transformer` is one row of a table. Its weight is all its parameters, one after another.
A. Dosovitskiy et al., "An Image is Worth 16x16 Words", ICLR 2021, arXiv 2010.11929.

Its features have the form of a `FEATURES` layer's, which the classifier, `unknown` and the camera rely on. First come
those that tell what is in the picture, and are 0 if it is absent: the class token's positive parts, then its negative
parts. The mean of the patches, shifted to the middle of the range, takes the place of the layout.
"""

from dataclasses import dataclass
from functools import lru_cache
from math import prod
from typing import Final

import numpy as np

from bitfleet.protocol.model.architecture import Architecture, Kind, Layer, Shape, Tensors
from bitfleet.protocol.model.precision import Float32

TRANSFORMER_BLOCKS: Final = 12
HEAD_CHANNELS: Final = 64
EXPANSION: Final = 4
POSITIONS: Final = 37
"""The side of the grid of learned positions. It is resized to the picture's patches."""
LAYER_NORM_EPSILON: Final = 1e-6
FEATURES_PER_CHANNEL: Final = 3


@dataclass(frozen=True, slots=True)
class Transformer(Layer):
    """`kernel` is the side of a patch."""

    @property
    def channels(self) -> int:
        return self.out_shape[0] // FEATURES_PER_CHANNEL

    @property
    def heads(self) -> int:
        return 1 if self.channels % HEAD_CHANNELS else self.channels // HEAD_CHANNELS

    @property
    def grid(self) -> Shape:
        """The rows and columns of patches."""
        return tuple(side // self.kernel for side in self.in_shape[1:])

    @property
    def parameter_shapes(self) -> dict[str, Shape]:
        width = self.channels
        weights: dict[str, Shape] = {"patches": (width, self.in_shape[0], self.kernel, self.kernel), "norm": (width,)}
        for block in range(TRANSFORMER_BLOCKS):
            weights |= {
                f"{block}.norm1": (width,),
                f"{block}.qkv": (3 * width, width),
                f"{block}.projection": (width, width),
                f"{block}.norm2": (width,),
                f"{block}.expansion": (EXPANSION * width, width),
                f"{block}.reduction": (width, EXPANSION * width),
            }
        shapes: dict[str, Shape] = {"class_token": (1, width), "positions": (POSITIONS, POSITIONS, width)}
        for name, shape in weights.items():
            shapes |= {f"{name}.weight": shape, f"{name}.bias": shape[:1]}
        return shapes

    def split_weight(self, weight: Float32) -> Tensors:
        """Return a view of each parameter, by name."""
        parameters = {}
        start = 0
        for name, shape in self.parameter_shapes.items():
            parameters[name] = weight[0, start : start + prod(shape)].reshape(shape)
            start += prod(shape)
        return parameters

    @property
    def weight_shape(self) -> Shape:
        return 1, sum(map(prod, self.parameter_shapes.values()))

    @property
    def has_bias(self) -> bool:
        return False

    @property
    def multiply_adds(self) -> int:
        tokens = 1 + prod(self.grid)
        of_matrices = (4 + 2 * EXPANSION) * self.channels
        of_attention = 2 * tokens
        return self.channels * (prod(self.in_shape) + TRANSFORMER_BLOCKS * tokens * (of_matrices + of_attention))


# --- The roots and the layout of a `FEATURES` layer ---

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
