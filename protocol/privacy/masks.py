"""Masks that hide a device's votes or feature sums and cancel out in the total.

Device i adds a mask for each helper h to its numbers, and a helper reports the sum of its masks over all devices:

    yᵢ = xᵢ + Σ_h G(kᵢₕ)        Σᵢ yᵢ − Σ_h Σᵢ G(kᵢₕ) = Σᵢ xᵢ        all modulo 2^b

G is the keystream of AES-128 in counter mode, k its key of 16 random bytes, which is used once. Either sum alone is
noise, and the total is exact if it is below 2^b. H. Corrigan-Gibbs, D. Boneh, "Prio: Private, Robust, and
Scalable Computation of Aggregate Statistics", NSDI 2017, split values among servers in the same way.

Numbers are stored in lanes of b bits, ⌊64/b⌋ per 64-bit word. With W words, value i has lane ⌊i/W⌋ of word i mod W, so
neighbours are packed together. All lanes of a word are added in one operation. Their top bits are handled separately,
so that nothing carries into the next lane.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, TypeVar

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.errors import LocalProtocolError, Malformed

Words = npt.NDArray[np.uint64]
UInt8 = npt.NDArray[np.uint8]
UInt16 = npt.NDArray[np.uint16]
Int64 = npt.NDArray[np.int64]
Number = TypeVar("Number", np.uint16, np.int64)

SEED_BYTES: Final = 16
MAX_BITS: Final = 32
"""The widest lane. Votes need at most 16 bits, for 65,535 devices."""
_WORD_BITS: Final = 64
_ALL: Final = (1 << _WORD_BITS) - 1
_BLOCK: Final = 1 << 13
"""Words per block. At 64 kB, several blocks fit in a core's cache."""
_ZEROS: Final = bytes(8 * _BLOCK)
_TAIL_BYTES: Final = 15
"""Extra space that the cipher requires after its output."""


def lane_bits(devices: int) -> int:
    """Return the narrowest lane for this many votes. It leaves impossible counts, which expose a corrupt sum."""
    return (devices + 1).bit_length()


@dataclass(frozen=True, slots=True)
class Lanes:
    """The layout of `values` numbers in lanes of `bits`.

    Raises:
        LocalProtocolError: `values` or `bits` is out of range.
    """

    values: int
    bits: int

    def __post_init__(self) -> None:
        if self.values < 1 or not 1 <= self.bits <= MAX_BITS:
            expected = f"1 or more of 1 to {MAX_BITS}"
            raise LocalProtocolError(f"{self.values} lanes of {self.bits} bits: expected {expected}")

    @property
    def in_word(self) -> int:
        return _WORD_BITS // self.bits

    @property
    def words(self) -> int:
        """The word count. It is a multiple of 8, so every lane starts at a byte boundary of the votes."""
        return 8 * -(-self.values // (8 * self.in_word))

    @property
    def size_bytes(self) -> int:
        return 8 * self.words

    @property
    def most(self) -> int:
        """The largest number in a lane."""
        return (1 << self.bits) - 1

    @property
    def used(self) -> int:
        """A mask of the bits in a word that belong to a lane."""
        return (1 << self.in_word * self.bits) - 1

    @property
    def highest(self) -> int:
        """A mask of the top bit of each lane in a word."""
        return sum(1 << (lane + 1) * self.bits - 1 for lane in range(self.in_word))


def seeds_of(randomness: bytes) -> list[bytes]:
    """Split random bytes into 16-byte seeds."""
    return [randomness[at : at + SEED_BYTES] for at in range(0, len(randomness), SEED_BYTES)]


def masked(votes: UInt8, lanes: Lanes, seeds: Sequence[bytes]) -> bytes:
    """Spread votes into lanes and add one mask per seed.

    Args:
        votes: eight per byte, lowest bit first.
        lanes: the output layout.
        seeds: 16 random bytes each, never used before.

    Raises:
        LocalProtocolError: the number of votes or the length of a seed is wrong.
    """
    if votes.size != -(-lanes.values // 8):
        raise LocalProtocolError(f"{votes.size} bytes of votes: expected {-(-lanes.values // 8)}")
    result = np.zeros(lanes.words, "<u8")
    adder = _Adder(lanes)
    streams = _Streams(seeds, lanes)
    shifted = np.empty(_BLOCK, np.uint64)
    for block in _blocks(lanes.words):
        part = result[block]
        for lane in range(lanes.in_word):
            first = lane * lanes.words + block.start
            bits = np.unpackbits(votes[first // 8 : (first + part.size) // 8], bitorder="little")
            place = shifted[: bits.size]
            np.left_shift(bits, np.uint64(lane * lanes.bits), out=place)
            part[: bits.size] |= place
        for stream in streams.next(part.size):
            adder.add(part, stream)
    return result.tobytes()


def masked_numbers(numbers_N: Int64, lanes: Lanes, seeds: Sequence[bytes]) -> bytes:
    """Like `masked`, for numbers from 0 to `lanes.most`.

    Raises:
        LocalProtocolError: a number is out of range, or their count or the length of a seed is wrong.
    """
    if len(numbers_N) != lanes.values or int(numbers_N.min()) < 0 or int(numbers_N.max()) > lanes.most:
        expected = f"{lanes.values} of 0 to {lanes.most}"
        raise LocalProtocolError(f"{len(numbers_N)} numbers up to {numbers_N.max()}: expected {expected}")
    numbers_LW = np.zeros((lanes.in_word, lanes.words), np.uint64)
    numbers_LW.reshape(-1)[: lanes.values] = numbers_N
    result = np.frombuffer(sum_of_masks(seeds, lanes), "<u8").copy()
    for lane, numbers_W in enumerate(numbers_LW):
        _Adder(lanes).add(result, numbers_W << np.uint64(lane * lanes.bits))
    return result.tobytes()


def sum_of_masks(seeds: Sequence[bytes], lanes: Lanes) -> bytes:
    """Compute what a helper reports: the sum of the masks of these seeds."""
    result = np.zeros(lanes.words, "<u8")
    adder = _Adder(lanes)
    streams = _Streams(seeds, lanes)
    for block in _blocks(lanes.words):
        part = result[block]
        for stream in streams.next(part.size):
            adder.add(part, stream)
    return result.tobytes()


class MaskedSum:
    """A sum of masked numbers, from which the helpers' sums of masks are subtracted."""

    def __init__(self, lanes: Lanes) -> None:
        self.lanes = lanes
        self._adder = _Adder(lanes)
        self._total = np.zeros(lanes.words, np.uint64)

    def add(self, data: bytes | memoryview) -> None:
        """Add the output of `masked` or `masked_numbers`. Raises Malformed if its length is wrong."""
        self._combine(data, self._adder.add)

    def subtract(self, data: bytes | memoryview) -> None:
        """Subtract the output of `sum_of_masks`. Raises Malformed if its length is wrong."""
        self._combine(data, self._adder.subtract)

    def counts(self) -> UInt16:
        """The number in each lane, of up to 16 bits: uint16[values]."""
        return self._unpacked(np.uint16)

    def totals(self) -> Int64:
        """The number in each lane, int64[values]."""
        return self._unpacked(np.int64)

    def _unpacked(self, kind: type[Number]) -> npt.NDArray[Number]:
        numbers_LW = np.empty((self.lanes.in_word, self.lanes.words), kind)
        one = np.uint64(self.lanes.most)
        for lane, numbers_W in enumerate(numbers_LW):
            np.copyto(numbers_W, (self._total >> np.uint64(lane * self.lanes.bits)) & one, casting="unsafe")
        return numbers_LW.reshape(-1)[: self.lanes.values]

    def _combine(self, data: bytes | memoryview, step: Callable[[Words, Words], None]) -> None:
        check_size(data, self.lanes)
        words = np.frombuffer(data, "<u8")
        used = np.uint64(self.lanes.used)
        for block in _blocks(self.lanes.words):
            step(self._total[block], words[block] & used)


def check_size(data: bytes | memoryview, lanes: Lanes) -> None:
    """Raise Malformed unless `data` has the size of `lanes`."""
    if len(data) != lanes.size_bytes:
        expected = f"{lanes.size_bytes}, {lanes.values} lanes of {lanes.bits} bits"
        raise Malformed(f"{len(data)} bytes of masked numbers: expected {expected}")


def _blocks(words: int) -> Iterator[slice]:
    return (slice(first, min(first + _BLOCK, words)) for first in range(0, words, _BLOCK))


class _Streams:
    """The keystreams G of several seeds, block by block. Each block overwrites the previous one."""

    def __init__(self, seeds: Sequence[bytes], lanes: Lanes) -> None:
        if wrong := [len(seed) for seed in seeds if len(seed) != SEED_BYTES]:
            raise LocalProtocolError(f"seed of {wrong[0]} bytes: expected {SEED_BYTES}")
        from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes  # noqa: PLC0415 (few fleets mask)

        self._encryptors = [Cipher(algorithms.AES(seed), modes.CTR(bytes(SEED_BYTES))).encryptor() for seed in seeds]
        self._used = np.uint64(lanes.used)
        self._buffer = bytearray(8 * _BLOCK + _TAIL_BYTES)

    def next(self, words: int) -> Iterator[Words]:
        """Yield the next words of each keystream."""
        zeros = memoryview(_ZEROS)[: 8 * words]
        stream = np.frombuffer(self._buffer, "<u8", words)
        for encryptor in self._encryptors:
            encryptor.update_into(zeros, self._buffer)
            if self._used != _ALL:
                stream &= self._used
            yield stream


class _Adder:
    """Adds and subtracts words lane by lane, in place."""

    def __init__(self, lanes: Lanes) -> None:
        self._highest = np.uint64(lanes.highest)
        self._others = np.uint64(lanes.used & ~lanes.highest)
        self._plain = {8: np.uint8, 16: np.uint16, 32: np.uint32}.get(lanes.bits)

    def add(self, total: Words, words: Words) -> None:
        if self._plain:
            total.view(self._plain)[:] += words.view(self._plain)
            return
        highest = (total ^ words) & self._highest
        total &= self._others
        total += words & self._others
        total ^= highest

    def subtract(self, total: Words, words: Words) -> None:
        highest = ~(total ^ words) & self._highest
        total |= self._highest
        total -= words & self._others
        total ^= highest
