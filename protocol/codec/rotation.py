"""Blockwise randomized Hadamard rotation, which makes any block's values approximately normally distributed.

    y = H·D·x/√d        D a diagonal of random signs, H the Hadamard matrix of size d (H_2d = [[H, H], [H, −H]])

N. Ailon, B. Chazelle, "The Fast Johnson–Lindenstrauss Transform", SIAM J. Comput. 2009; for updates: A. T. Suresh et
al., "Distributed Mean Estimation with Limited Communication", ICML 2017, arXiv 1611.00429. H·H = d, so the inverse
is x = D·H·y/√d.

**Blocks.** A tensor is split into blocks of 4096 values. The remainder is split into powers of two,
largest first, down to 64, and the last block is padded with zeros. A whole tensor in one block would be padded to up to
twice its size; this way the padding is 63 values at most.

**Signs.** Value i uses bit i of a stream of 64-bit words, lowest bit first. Word j is `mixed(seed + (j +
1)·0x9E3779B97F4A7C15)`, the generator SplitMix64 (G. L. Steele, D. Lea, C. H. Flood, OOPSLA 2014). 1 stands for −1.
Every value of the padded tensor has a bit.
"""

from collections.abc import Iterator
from functools import cache
from typing import Final, TypeVar

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.bitpack import choose
from bitfleet.protocol.model.precision import Float32

Floats = TypeVar("Floats", Float32, npt.NDArray[np.float64])
UInt64 = npt.NDArray[np.uint64]

BLOCK: Final = 1 << 12
SMALLEST: Final = 1 << 6
_AT_ONCE: Final = 16
"""Blocks per batch. At 256 kB, the batch is still in the cache for the second pass."""
_SIGNS: Final = np.array([1, -1], dtype=np.float32)
_GAMMA: Final = np.uint64(0x9E3779B97F4A7C15)


def padded_size(count: int) -> int:
    """Return the size of a tensor of `count` values after padding."""
    return count + -count % SMALLEST


def blocks(count: int) -> Iterator[tuple[slice, int]]:
    """Yield (slice of the padded tensor, block size) for each batch of up to `_AT_ONCE` equally sized blocks."""
    start = 0
    end = padded_size(count)
    while end - start >= BLOCK:
        number = min(_AT_ONCE, (end - start) // BLOCK)
        yield slice(start, start + number * BLOCK), BLOCK
        start += number * BLOCK
    size = BLOCK
    while start < end:
        size //= 2
        if end - start >= size:
            yield slice(start, start + size), size
            start += size


def mixed(words: UInt64) -> UInt64:
    """SplitMix64's finalizer."""
    words = (words ^ (words >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    words = (words ^ (words >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    return words ^ (words >> np.uint64(31))


def stream(seed: int, start: int, stop: int) -> UInt64:
    """Words `start` to `stop` of a seed's stream."""
    return mixed(np.uint64(seed) + np.arange(start + 1, stop + 1, dtype=np.uint64) * _GAMMA)


def rotated(x_BD: Float32, signs_BD: Float32) -> Float32:
    """Rotate each row."""
    return _hadamard(x_BD * signs_BD)


def unrotated(y_BD: Floats, signs_BD: Float32) -> Floats:
    """Undo the rotation of each row."""
    return _hadamard(y_BD) * signs_BD


def scaled_back(q_BD: Floats, signs_BD: Float32, scales_B: Float32) -> Floats:
    """Undo the rotation of each row y = s·q, for integer q: x = s/√d · D·H·q.

    Integer sums are exact in any order as long as they fit the type of q. Every processor therefore computes the same
    x, which BLAS libraries do not otherwise guarantee.
    """
    count, size = q_BD.shape
    left = 1 << (size.bit_length() - 1) // 2
    sums_BLR = _plain(left) @ (q_BD.reshape(count, left, size // left) @ _plain(size // left))
    factors_B = (scales_B / np.sqrt(np.float64(size))).astype(np.float32)
    return sums_BLR.reshape(count, size) * factors_B[:, None] * signs_BD


def signs(seed: int, part: slice) -> Float32:
    """Return the ±1 signs for a part of the padded tensor that begins and ends at a multiple of 64."""
    words = stream(seed, part.start // 64, part.stop // 64).astype("<u8", copy=False)
    return choose(words.view(np.uint8), 64 * words.size, _SIGNS)


def _hadamard(x_BD: Floats) -> Floats:
    """Multiply each row by H/√d, using two small matrices: H_ab is the Kronecker product of H_a and H_b.

    Rows are multiplied separately because BLAS would spread a larger product over threads. On a busy processor, the
    threads cost ten times what they save.
    """
    count, size = x_BD.shape
    left = 1 << (size.bit_length() - 1) // 2
    x_BLR = x_BD.reshape(count, left, size // left)
    return (matrix(left) @ (x_BLR @ matrix(size // left))).reshape(count, size)


@cache
def matrix(size: int) -> Float32:
    """H/√size, for a power of two."""
    h = _plain(size) * np.float32(size) ** np.float32(-0.5)
    h.setflags(write=False)
    return h


@cache
def _plain(size: int) -> Float32:
    h = np.ones((1, 1), dtype=np.float32)
    while len(h) < size:
        h = np.block([[h, h], [h, -h]])
    h.setflags(write=False)
    return h
