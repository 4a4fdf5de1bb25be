"""Tensors that are validated but not yet expanded, so that a merge can add them in compressed form.

`Dense` holds decoded values and `Raw` holds float32 bytes. `Signs` and `RotatedSigns` hold one packed bit per value.
"""

from dataclasses import dataclass
from math import sqrt
from typing import Final, Protocol

import numpy as np

from bitfleet.protocol.codec.bitpack import choose
from bitfleet.protocol.codec.rotation import blocks, scaled_back, signs
from bitfleet.protocol.model.precision import Float32, UInt8

_BLOCK: Final = 1 << 16
_ONES = np.array([-1, 1], dtype=np.float32)


class Coded(Protocol):
    """A tensor of N finite values."""

    def values(self) -> Float32:
        """Expand the tensor to float32[N]."""
        ...

    def norm(self) -> float:
        """Return the Euclidean norm, or a close upper bound."""
        ...

    def peak(self) -> float:
        """Return the largest magnitude, measured after rotation if the tensor is rotated."""
        ...


@dataclass(frozen=True, slots=True)
class Dense:
    """Decoded values, float32[N]."""

    values_N: Float32

    def values(self) -> Float32:
        return self.values_N

    def norm(self) -> float:
        return _norm(self.values_N)

    def peak(self) -> float:
        """Return the largest magnitude, or NaN if any value is NaN."""
        return float(np.maximum(self.values_N.max(), -self.values_N.min()))

    def part(self, tensors: slice, place: slice) -> "Dense":  # noqa: ARG002 (`together.Grouped`)
        return Dense(self.values_N[place])


@dataclass(frozen=True, slots=True)
class Raw:
    """The bytes of little-endian float32[N], as uint8[4·N]. They need not be aligned."""

    packed: UInt8
    largest: float

    def values(self) -> Float32:
        return self.packed.view("<f4").astype(np.float32)

    def norm(self) -> float:
        return _norm(self.packed.view("<f4"))

    def peak(self) -> float:
        return self.largest


def _norm(values_N: Float32) -> float:
    """Compute the norm in float64. BLAS is avoided because waking its threads costs more than a small tensor does."""
    blocks_ = (values_N[start : start + _BLOCK] for start in range(0, values_N.size, _BLOCK))
    return sqrt(sum(float(np.square(block, dtype=np.float64).sum()) for block in blocks_))


def largest_of(packed: UInt8) -> float:
    """Return the largest magnitude of little-endian float32 values, propagating infinity and NaN.

    With the sign bit cleared, floats sort like their bit patterns, and non-finite values sort last.
    """
    most = np.uint32(0)
    for start in range(0, packed.size, 4 * _BLOCK):
        bits_B = packed[start : start + 4 * _BLOCK].copy().view("<u4")
        bits_B &= np.uint32(0x7FFFFFFF)
        most = np.maximum(most, bits_B.max())
    return float(most.view(np.float32))


@dataclass(frozen=True, slots=True)
class Signs:
    """N values of ±`scale`. `packed` has one bit per value, 1 for plus."""

    scale: float
    packed: UInt8
    count: int

    def values(self) -> Float32:
        return choose(self.packed, self.count, _ONES * np.float32(self.scale))

    def norm(self) -> float:
        return self.scale * sqrt(self.count)

    def peak(self) -> float:
        return self.scale


@dataclass(frozen=True, slots=True)
class RotatedSigns:
    """N values that are ±scale after `rotation`, with one scale per block and one bit per padded value."""

    scales_B: Float32
    packed: UInt8
    count: int
    seed: int

    def values(self) -> Float32:
        values = np.empty(8 * self.packed.size, dtype=np.float32)
        block = 0
        for part, size in blocks(self.count):
            packed = self.packed[part.start // 8 : part.stop // 8]
            q_BD = choose(packed, 8 * packed.size, _ONES).reshape(-1, size)
            scales_B = self.scales_B[block : block + len(q_BD)]
            values[part] = scaled_back(q_BD, signs(self.seed, part).reshape(-1, size), scales_B).reshape(-1)
            block += len(q_BD)
        return values[: self.count]

    def norm(self) -> float:
        """Rotation preserves the norm, so it follows from the scales. Padding is included."""
        sizes_B = np.concatenate([np.full((part.stop - part.start) // size, size) for part, size in blocks(self.count)])
        return float(np.sqrt((np.square(self.scales_B, dtype=np.float64) * sizes_B).sum()))

    def peak(self) -> float:
        return float(self.scales_B.max())
