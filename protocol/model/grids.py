"""The integer grids of weights, and how a model file stores them: as bytes, or in planes of 4, 2 and 1 bits."""

from dataclasses import dataclass
from itertools import accumulate
from typing import Final

import numpy as np

from bitfleet.protocol.codec import bitpack
from bitfleet.protocol.model.architecture import Architecture, Layer
from bitfleet.protocol.model.precision import EVERY_INT8, Int8, Precision, UInt8, is_mid_rise, max_code, replaced

PLANES: Final = {1: (1,), 2: (2,), 3: (2, 1), 4: (4,), 5: (4, 1), 6: (4, 2), 7: (4, 2, 1), 8: (8,)}
"""Widths of the planes of a code, lowest bits first; each divides a byte."""
MAX_INT4: Final = 7


@dataclass(frozen=True, slots=True)
class Grid:
    """The integers −largest, −largest + spacing, …, largest of `bits` bits."""

    bits: int
    largest: int
    spacing: int

    @property
    def has_zero(self) -> bool:
        return self.largest % self.spacing == 0

    @property
    def is_int4(self) -> bool:
        """Whether the grid fits ONNX's INT4 type."""
        return self.bits == 4 and self.largest <= MAX_INT4

    @property
    def shifts(self) -> tuple[int, ...]:
        """The bit offset of each plane within a code's index."""
        return tuple(accumulate(PLANES[self.bits], initial=0))[:-1]

    def holds(self, codes_OX: Int8) -> bool:
        """Whether every code is on the grid."""
        allowed = np.arange(-self.largest, self.largest + 1, self.spacing, dtype=np.int8).tobytes()
        return not codes_OX.tobytes().translate(None, allowed)  # deletes the allowed codes; faster than any NumPy loop

    def index(self, codes_N: Int8) -> UInt8:
        """Return each code's position on the grid, uint8[N]."""
        table = ((EVERY_INT8 + self.largest) // self.spacing).astype(np.uint8)
        return replaced(codes_N, table.tobytes()).view(np.uint8)

    def folded(self, codes_OX: Int8, effect_O: Int8) -> Int8:
        """Apply folded normalisation to the codes. Each channel is unchanged (1), negated (−1) or dead (0).

        A grid without a 0 keeps the sign of a dead channel's codes.
        """
        effect = effect_O.reshape(-1, *(1,) * (codes_OX.ndim - 1))
        dead = np.int8(0) if self.has_zero else np.sign(codes_OX)
        return np.where(effect == 0, dead, codes_OX * effect)

    def stored(self, codes_OX: Int8) -> tuple[bytes, ...]:
        """Return the codes as a model file stores them, with one run of bytes per plane."""
        codes_N = codes_OX.reshape(-1)
        if self.bits == 8:
            return (codes_N.tobytes(),)
        if self.is_int4:
            return (bitpack.pack((codes_N & 0xF).astype(np.uint8), 4),)
        index_N = self.index(codes_N)
        return tuple(
            bitpack.pack(index_N >> np.uint8(shift) & np.uint8((1 << width) - 1), width)
            for shift, width in zip(self.shifts, PLANES[self.bits], strict=True)
        )


def grid_of(architecture: Architecture, layer: Layer, precision: Precision) -> Grid:
    """The grid of a layer's weights at 1 to 8 bits."""
    bits = precision.bits_of(pinned=layer.pinned)
    if architecture.nested and bits < 8:
        return Grid(bits, (1 << bits) - 1, 2)
    return Grid(bits, max_code(bits), 2 if is_mid_rise(bits) else 1)
