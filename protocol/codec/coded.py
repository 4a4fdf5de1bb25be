"""Tensors that are validated but not yet expanded, so that a merge can add them in compressed form.

`Dense` holds decoded values and `Raw` holds float32 bytes. `Signs` and `RotatedSigns` hold one packed bit per value.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Final, Protocol, Self

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.bitpack import choose
from bitfleet.protocol.codec.rotation import blocks, scaled_back, signs
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.wire.reader import Reader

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


# --- Runs ---
# A fast path that reads all one-bit weights of a payload in one pass. Each tensor stores its scales, then its bits.
#
# All payloads of a round have the same layout, and the network's table determines where the scales are. A handful of
# array operations can therefore validate a payload of any size. Invalid data falls back to the per-tensor codec, which
# reports the error.

Places = npt.NDArray[np.int64]

SCALE_BYTES: Final = 4


@dataclass(frozen=True, slots=True)
class Piece:
    """One tensor in a run: its size, and its slices of the run's bytes and scales."""

    count: int
    bits: slice
    scales: slice
    seed: int


@dataclass(frozen=True, slots=True)
class RunLayout:
    """The layout of consecutive one-bit tensors in a payload.

    Attributes:
        pieces: one entry per tensor.
        size: the length of the run in bytes.
        rotated: whether tensors have one scale per rotation block instead of a single scale.
        gain: the factor applied to all scales.
        largest: the largest valid scale.
        scale_bytes_B4: the byte offsets of every scale.
        sizes_P: the length in bits of each section of the run, either a tensor's scales or a block of signs.
        scaled_P: for each scale, the index of the section that it applies to.
        first_S: the index of each tensor's first scale.
        last_U: the offsets of bytes that end in padding. `unused_U` holds the masks of the padding bits.
    """

    pieces: tuple[Piece, ...]
    size: int
    rotated: bool
    gain: np.float32
    largest: float
    scale_bytes_B4: Places
    sizes_P: Places
    scaled_P: Places
    first_S: Places
    last_U: Places
    unused_U: UInt8

    @classmethod
    def of(cls, counts: Sequence[int], seeds: Sequence[int], *, rotated: bool, gain: float, largest: float) -> Self:
        """Compute the layout of tensors with these sizes."""
        pieces: list[Piece] = []
        scale_at: list[int] = []
        sizes: list[int] = []
        scaled: list[int] = []
        at = 0
        for count, seed in zip(counts, seeds, strict=True):
            block_sizes = _block_sizes(count) if rotated else [count + -count % 8]
            head = SCALE_BYTES * len(block_sizes)
            first = len(scale_at)
            scale_at += range(at, at + head, SCALE_BYTES)
            sizes.append(8 * head)
            scaled += range(len(sizes), len(sizes) + len(block_sizes))
            sizes += block_sizes
            bits = slice(at + head, at + head + sum(block_sizes) // 8)
            pieces.append(Piece(count, bits, slice(first, len(scale_at)), seed))
            at = bits.stop
        odd = [] if rotated else [piece for piece in pieces if piece.count % 8]
        return cls(
            pieces=tuple(pieces),
            size=at,
            rotated=rotated,
            gain=np.float32(gain),
            largest=largest,
            scale_bytes_B4=np.array(scale_at, dtype=np.int64)[:, None] + np.arange(SCALE_BYTES),
            sizes_P=np.array(sizes, dtype=np.int64),
            scaled_P=np.array(scaled, dtype=np.int64),
            first_S=np.array([piece.scales.start for piece in pieces], dtype=np.int64),
            last_U=np.array([piece.bits.stop - 1 for piece in odd], dtype=np.int64),
            unused_U=np.array([0xFF << piece.count % 8 & 0xFF for piece in odd], dtype=np.uint8),
        )

    def read(self, reader: Reader) -> "SignRun | None":
        """Read the run. If any tensor is invalid, return None without advancing the reader."""
        data = reader.peek(self.size)
        if data is None:
            return None
        packed = np.frombuffer(data, dtype=np.uint8)
        scales_B = packed[self.scale_bytes_B4].view("<f4")[:, 0]
        if not (scales_B.min() >= 0 and scales_B.max() <= self.largest):  # also catches NaN
            return None
        if self.last_U.size and (packed[self.last_U] & self.unused_U).any():
            return None
        reader.take(self.size, "weights")
        return SignRun(self, packed, scales_B * self.gain)


@dataclass(frozen=True, slots=True)
class SignRun:
    """A validated run: its bytes and the float32 scales of all its blocks."""

    layout: RunLayout
    packed: UInt8
    scales_B: Float32

    def parts(self) -> list[Coded]:
        return [self._part(piece) for piece in self.layout.pieces]

    def peaks(self) -> Float32:
        """The largest scale of every tensor, float32[S]."""
        return np.maximum.reduceat(self.scales_B, self.layout.first_S)

    def norm(self) -> float:
        """Return the Euclidean norm of all tensors, including padding. Rotation preserves it."""
        sizes_B = self.layout.sizes_P[self.layout.scaled_P]
        return float(np.sqrt((np.square(self.scales_B, dtype=np.float64) * sizes_B).sum()))

    def _part(self, piece: Piece) -> Coded:
        scales_B = self.scales_B[piece.scales]
        packed = self.packed[piece.bits]
        if self.layout.rotated:
            return RotatedSigns(scales_B, packed, piece.count, piece.seed)
        return Signs(float(scales_B[0]), packed, piece.count)


def _block_sizes(count: int) -> list[int]:
    return [size for part, size in blocks(count) for _ in range(part.start, part.stop, size)]
