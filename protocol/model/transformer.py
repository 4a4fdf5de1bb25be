"""A frozen vision transformer, as one row of a table. Its weight is all its parameters, one after another.

A. Dosovitskiy et al., "An Image is Worth 16x16 Words", ICLR 2021, arXiv 2010.11929.

Its features have the form of a `FEATURES` layer's, which the classifier, `unknown` and the camera rely on. First come
those that tell what is in the picture, and are 0 if it is absent: the class token's positive parts, then its negative
parts. The mean of the patches, shifted to the middle of the range, takes the place of the layout.
"""

from dataclasses import dataclass
from math import prod
from typing import Final

from bitfleet.protocol.model.architecture import Layer, Shape, Tensors
from bitfleet.protocol.model.precision import Float32

BLOCKS: Final = 12
HEAD_CHANNELS: Final = 64
EXPANSION: Final = 4
POSITIONS: Final = 37
"""The side of the grid of learned positions. It is resized to the picture's patches."""
EPSILON: Final = 1e-6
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
        for block in range(BLOCKS):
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
        return self.channels * (prod(self.in_shape) + BLOCKS * tokens * (of_matrices + of_attention))
