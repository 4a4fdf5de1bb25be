"""Canonical Huffman codes: the table stores only the length of each symbol's code word.

D. A. Huffman, "A Method for the Construction of Minimum-Redundancy Codes", Proc. IRE 1952; E. S. Schwartz, B. Kallick,
"Generating a canonical prefix encoding", Comm. ACM 1964. Words of one length are consecutive numbers in the order of
their symbols; for the next length, counting continues after a left shift: [2, 1, 3, 3] stands for 10, 0, 110, 111.

Layout: 4 bits per symbol, lower half of a byte first, with the length of its word (1 to 14; 0 if it does not occur;
15 if it is the only symbol, which needs no bits); then, unless there is only one symbol or no data, `varint`
u and u bytes with the words, first bit highest. Bits after the last word are zero.

Huffman decoding is normally sequential. To vectorize it, this decoder looks up the length of the word that would start
at every bit of a block, and then finds the real starts by pointer doubling.
"""

import heapq
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.bitpack import pack, packed_bytes, unpack
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire.reader import Reader, read_varint, varint

Int64 = npt.NDArray[np.int64]

LONGEST: Final = 14
_ALONE: Final = 15
_BLOCK: Final = 1 << 13
"""Bits or symbols per block, chosen so that the tables stay in the cache."""


class Huffman:
    """Uses a whole number of bits per symbol, which is close to the entropy unless one symbol dominates."""

    def encode(self, codes_N: UInt8, symbols: int) -> bytes:
        """Encode with a table built from the codes' histogram."""
        lengths_S = _lengths(np.bincount(codes_N, minlength=symbols))
        table = pack(np.append(lengths_S, np.zeros(symbols % 2, np.uint8)).astype(np.uint8), 4)
        if (lengths_S == _ALONE).any() or not codes_N.size:
            return table
        words_S = _words(lengths_S)
        bits = np.concatenate(
            [
                _word_bits(words_S[codes], lengths_S[codes])
                for codes in np.array_split(codes_N, -(-codes_N.size // _BLOCK))
            ]
        )
        data = np.packbits(bits).tobytes()
        return table + varint(len(data)) + data

    def decode(self, reader: Reader, count: int, symbols: int) -> UInt8:
        lengths_S = unpack(reader, symbols + symbols % 2, 4)
        if lengths_S[symbols:].any():
            raise Malformed("half a byte after the Huffman table must be zero")
        lengths_S = lengths_S[:symbols]
        if not count:
            if lengths_S.any():
                raise Malformed("Huffman table of no codes: every length must be zero")
            return np.zeros(0, dtype=np.uint8)
        if (lengths_S == _ALONE).any():
            if lengths_S.astype(bool).sum() > 1:
                raise Malformed("Huffman table marks a symbol as the only one but lists others")
            return np.full(count, lengths_S.argmax(), dtype=np.uint8)
        _check_complete(lengths_S)
        size = read_varint(reader, packed_bytes(count, LONGEST), "bytes of Huffman words")
        return _decode_words(np.frombuffer(reader.take(size, "Huffman words"), dtype=np.uint8), count, lengths_S)


def _lengths(counts_S: Int64) -> UInt8:
    """Compute Huffman word lengths, limited to `LONGEST`."""
    used = np.flatnonzero(counts_S)
    lengths_S = np.zeros(counts_S.size, dtype=np.uint8)
    if used.size < 2:
        lengths_S[used] = _ALONE
        return lengths_S
    weights = counts_S[used]
    while True:
        depths = _depths(weights.tolist())
        if max(depths) <= LONGEST:
            lengths_S[used] = depths
            return lengths_S
        weights = weights // 2 + 1  # flatten the tree; this ends, because 256 symbols fit in eight bits


def _depths(weights: list[int]) -> list[int]:
    """Depth of each leaf in a Huffman tree."""
    heap: list[tuple[int, int, tuple[int, ...]]] = [(weight, index, (index,)) for index, weight in enumerate(weights)]
    heapq.heapify(heap)
    depths = [0] * len(weights)
    while len(heap) > 1:
        (weight, tie, leaves), (other, _, others) = heapq.heappop(heap), heapq.heappop(heap)
        for leaf in leaves + others:
            depths[leaf] += 1
        heapq.heappush(heap, (weight + other, tie, leaves + others))
    return depths


def _words(lengths_S: UInt8) -> Int64:
    """Assign each symbol its canonical code word."""
    words_S = np.zeros(lengths_S.size, dtype=np.int64)
    word = 0
    before = 0
    for symbol in _in_order(lengths_S):
        length = int(lengths_S[symbol])
        word <<= length - before
        words_S[symbol], before = word, length
        word += 1
    return words_S


def _in_order(lengths_S: UInt8) -> Int64:
    """Return the used symbols, sorted by their code words."""
    return np.argsort(lengths_S, kind="stable")[int((lengths_S == 0).sum()) :]


def _check_complete(lengths_S: UInt8) -> None:
    """Check that every string of bits begins with exactly one word (L. G. Kraft, 1949, with equality)."""
    used = lengths_S[lengths_S > 0].astype(np.int64)
    if int((1 << (LONGEST - used)).sum()) != 1 << LONGEST:
        raise Malformed("Huffman table: the lengths are not those of a complete code")


def _word_bits(words_N: Int64, lengths_N: UInt8) -> UInt8:
    """Concatenate the words into an array with one bit per element."""
    places_L = np.arange(int(lengths_N.max()))
    shifts_NL = lengths_N[:, None].astype(np.int64) - 1 - places_L
    bits_NL = (words_N[:, None] >> np.maximum(shifts_NL, 0)) & 1
    return bits_NL[shifts_NL >= 0].astype(np.uint8)


def _decode_words(data: UInt8, count: int, lengths_S: UInt8) -> UInt8:
    """Decode `count` words, which must use all of the data."""
    symbol_of, length_of = _tables(lengths_S)
    padded = np.concatenate([data, np.zeros(4, dtype=np.uint8)]).astype(np.int64)
    codes_N = np.empty(count, dtype=np.uint8)
    done = 0
    start = 0
    while done < count:
        if start >= 8 * data.size:
            raise Malformed(f"{data.size} bytes of Huffman words hold {done}: expected {count}")
        first = start // 8
        windows = _windows(padded[first : first + _BLOCK // 8 + 3])
        lengths = length_of[windows]
        begins = _chain(start % 8, lengths)[: count - done]
        codes_N[done : done + begins.size] = symbol_of[windows[begins]]
        done += begins.size
        start = 8 * first + int(begins[-1] + lengths[begins[-1]])
    if -(-start // 8) != data.size:
        raise Malformed(f"{data.size} bytes of Huffman words: {count} words end at bit {start}")
    if start % 8 and int(data[-1]) & (0xFF >> start % 8):
        raise Malformed("bits after the last Huffman word must be zero")
    return codes_N


def _tables(lengths_S: UInt8) -> tuple[UInt8, Int64]:
    """For every string of `LONGEST` bits, the symbol it begins with and the length of that symbol's word."""
    order = _in_order(lengths_S)
    lengths = lengths_S[order].astype(np.int64)
    room = 1 << (LONGEST - lengths)
    return np.repeat(order.astype(np.uint8), room), np.repeat(lengths, room)


def _windows(padded: Int64) -> Int64:
    """Return the `LONGEST`-bit window that starts at each bit, except in the last two bytes."""
    triples = (padded[:-2] << 16 | padded[1:-1] << 8 | padded[2:])[:, None]
    return (triples >> (24 - LONGEST - np.arange(8)) & ((1 << LONGEST) - 1)).reshape(-1)


def _chain(start: int, steps: Int64) -> Int64:
    """Follow start, start + steps[start] and so on, to the end of `steps`."""
    end = steps.size
    jump = np.minimum(np.arange(end) + steps, end)
    jump = np.append(jump, end)
    visited = np.array([start])
    while visited[-1] < end:
        visited = np.concatenate([visited, jump[visited]])
        jump = jump[jump]
    return visited[: int(np.searchsorted(visited, end))]
