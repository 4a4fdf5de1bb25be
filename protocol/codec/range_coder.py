"""Adaptive range coding: within a few bytes of the entropy, whatever the symbols' probabilities are.

G. N. N. Martin, "Range encoding: an algorithm for removing redundancy from a digitised message", 1979; the coder itself
is the queue of the library `constriction` (R. Bamler, arXiv 2201.01741), with words of 32 bits, a state of 64 and
frequencies of 24. If the library is not installed, a much slower Python version reads and writes the same bytes.

**Model.** Codes are processed in blocks of 16, 32, and so on up to 65,536. With c_s the number of times that symbol s
occurred in earlier blocks, and K symbols, w_s = 2·c_s + 1 (A. Krichevsky, V. Trofimov, 1981) and

    f_s = 1 + ⌊w_s·(2^24 − K)/Σw⌋        the remainder up to 2^24 is added to the first largest f

**Decoder.** Interval [l, l + R) of 64-bit numbers, l = 0, R = 2^64 − 1; p = the first two words. For each symbol:

    t = ⌊R/2^24⌋        s: F_s ≤ ⌊(p − l)/t⌋ < F_s + f_s, F_s = f_0 + … + f_{s−1}        l += t·F_s        R = t·f_s
    if R < 2^32: l, R and p are shifted up by one word, and the next word is added to p

modulo 2^64. Beyond the last word, which is not 0, words are 0. An encoder that ends at [l, l + R) adds the one word
⌊(l + 2^32 − 1)/2^32⌋, carry included, and then strips trailing zeros. A decoder rejects unread words
after the last symbol, and p − l ≥ 2^33 − 1.

Layout: `varint` number of words, then the words as little-endian uint32.

`ContextCoder` codes sparse positions, using earlier rows to predict which columns are non-zero.

Inputs that are mostly zero barely change their weights, so the columns of a dense layer are kept or dropped
together, which halves the cost of a position compared with a uniform model. Such context models are used for
video (D. Marpe, H. Schwarz, T. Wiegand, IEEE TCSVT 2003) and for networks (S. Wiedemann et al., "DeepCABAC", IEEE
JSTSP 2020, arXiv 1907.11900).

**Contexts.** Codes form rows of C and are processed in blocks. After i rows, the next block has max(1, ⌊i/8⌋) rows. Let
n_j be the number of non-zero codes seen in column j, or 0 outside the matrix. The block's codes in column j have the
context

    k_j = number of binary digits of ⌊64·(4·n_j + n_{j−1} + n_{j+1})/(i + 1)⌋

The codes of the lowest context come first, row by row, then those of the next. Each context has its own model,
and all share one interval. The layout is that of `rc`.
"""

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from importlib.util import find_spec
from itertools import accumulate
from typing import Any, Final, Protocol

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire.reader import Reader, read_varint, varint

# --- The arithmetic, both with `constriction` and in plain Python ---
# The library does not have wheels for every supported processor, and devices without a compiler must still be able to
# read range-coded data.

Int64 = npt.NDArray[np.int64]
UInt32 = npt.NDArray[np.uint32]

PRECISION: Final = 24
_WORD: Final = 32
_TOP: Final = (1 << 64) - 1
_LOW_WORD: Final = (1 << _WORD) - 1
_INVALID: Final = "invalid range-coded data"


class Encoder(Protocol):
    """Encodes codes with given frequencies, which must sum to 2^24."""

    def put(self, codes_N: UInt8, frequencies_S: Int64) -> None:
        """Append codes."""
        ...

    def words(self) -> UInt32:
        """Finish encoding and return the words. No more codes can be appended afterwards."""
        ...


class Decoder(Protocol):
    """Decodes codes, given the same frequencies in the same order as the encoder."""

    def get(self, count: int, frequencies_S: Int64) -> UInt8:
        """Decode the next codes.

        Raises:
            Malformed: the words are invalid.
        """
        ...

    def is_exhausted(self) -> bool:
        """Whether the words could end here."""
        ...


def fastest_encoder() -> Encoder:
    return LibraryEncoder() if find_spec("constriction") else PlainEncoder()


def fastest_decoder(words: UInt32) -> Decoder:
    return LibraryDecoder(words) if find_spec("constriction") else PlainDecoder(words)


class LibraryEncoder:
    """`constriction.stream.queue.RangeEncoder`."""

    def __init__(self) -> None:
        self._queue = _library().stream.queue.RangeEncoder()

    def put(self, codes_N: UInt8, frequencies_S: Int64) -> None:
        self._queue.encode(codes_N.astype(np.int32), _categorical(frequencies_S))

    def words(self) -> UInt32:
        return _without_zeros(np.asarray(self._queue.get_compressed()))


class LibraryDecoder:
    """`constriction.stream.queue.RangeDecoder`."""

    def __init__(self, words: UInt32) -> None:
        self._queue = _library().stream.queue.RangeDecoder(words)

    def get(self, count: int, frequencies_S: Int64) -> UInt8:
        try:
            codes_N = self._queue.decode(_categorical(frequencies_S), count)
        except AssertionError as error:
            raise Malformed(_INVALID) from error
        return np.asarray(codes_N).astype(np.uint8)

    def is_exhausted(self) -> bool:
        return bool(self._queue.maybe_exhausted())


def _library() -> Any:
    import constriction  # noqa: PLC0415 (optional dependency)

    return constriction


def _categorical(frequencies_S: Int64) -> Any:
    """Build a model with exactly these frequencies. The library adds 1 to each symbol, so 1 is subtracted first."""
    return _library().stream.model.Categorical((frequencies_S - 1).astype(np.float64), perfect=False)


class PlainEncoder:
    """A pure Python encoder whose output is identical to the library's."""

    def __init__(self) -> None:
        self._low, self._range, self._words = 0, _TOP, [0]  # the first word never overflows

    def put(self, codes_N: UInt8, frequencies_S: Int64) -> None:
        frequencies = frequencies_S.tolist()
        below = [0, *accumulate(frequencies)]
        for code in codes_N.tolist():
            unit = self._range >> PRECISION
            self._move(unit * below[code])
            self._range = unit * frequencies[code]
            if self._range <= _LOW_WORD:
                self._words.append(self._low >> _WORD)
                self._low = (self._low & _LOW_WORD) << _WORD
                self._range = self._range << _WORD

    def words(self) -> UInt32:
        self._move(_LOW_WORD)
        return _without_zeros(np.array([*self._words[1:], self._low >> _WORD], dtype=np.uint32))

    def _move(self, distance: int) -> None:
        self._low += distance
        if self._low > _TOP:
            self._low -= _TOP + 1
            place = len(self._words) - 1
            while self._words[place] == _LOW_WORD:
                self._words[place] = 0
                place -= 1
            self._words[place] += 1


class PlainDecoder:
    """A pure Python decoder whose output is identical to the library's."""

    def __init__(self, words: UInt32) -> None:
        self._words = words.data  # a list would take ten times the memory
        self._read = 0
        self._offset = self._next() << _WORD | self._next()  # p − l; only the difference is needed
        self._range = _TOP

    def get(self, count: int, frequencies_S: Int64) -> UInt8:
        frequencies = frequencies_S.tolist()
        above = [*accumulate(frequencies)]
        codes_N = np.empty(count, dtype=np.uint8)
        for index in range(count):
            unit = self._range >> PRECISION
            quantile = self._offset // unit
            if quantile >> PRECISION:
                raise Malformed(_INVALID)
            code = bisect_right(above, quantile)
            self._offset -= unit * (above[code] - frequencies[code])
            self._range = unit * frequencies[code]
            if self._range <= _LOW_WORD:
                self._offset = self._offset << _WORD | self._next()
                self._range = self._range << _WORD
            codes_N[index] = code
        return codes_N

    def is_exhausted(self) -> bool:
        return self._read >= len(self._words) and (self._range == _TOP or self._offset < (2 << _WORD) - 1)

    def _next(self) -> int:
        self._read += 1
        return self._words[self._read - 1] if self._read <= len(self._words) else 0


def _without_zeros(words: UInt32) -> UInt32:
    """Strip trailing zero words. The decoder reads zeros past the end anyway."""
    used = words.nonzero()[0]
    return words[: int(used[-1]) + 1 if used.size else 0]


# --- Models and coders ---

_FIRST: Final = 1 << 4
_LARGEST: Final = 1 << 16

_FINENESS: Final = 64
_FRACTION: Final = 8
"""Each block is 1/8 of the rows before it. Updating the counts after every row would gain little."""


class RangeCoder:
    """Uses less than one bit per symbol if the symbols are predictable."""

    def __init__(
        self, encoder: Callable[[], Encoder] = fastest_encoder, decoder: Callable[[UInt32], Decoder] = fastest_decoder
    ) -> None:
        self._encoder = encoder
        self._decoder = decoder

    def encode(self, codes_N: UInt8, symbols: int) -> bytes:
        queue = self._encoder()
        Model(symbols).put(queue, codes_N)
        return packed(queue)

    def decode(self, reader: Reader, count: int, symbols: int) -> UInt8:
        queue = self._decoder(words_of(reader, count))
        codes_N = Model(symbols).get(queue, count)
        require_end(queue, count)
        return codes_N


class Model:
    """An adaptive model of symbol frequencies. Codes may be passed to it in any number of pieces."""

    def __init__(self, symbols: int) -> None:
        self._counts_S = np.zeros(symbols, dtype=np.int64)
        self._block = self._left = _FIRST
        self._frequencies_S = self._frequencies()

    def put(self, queue: Encoder, codes_N: UInt8) -> None:
        for part in self._parts(codes_N.size):
            queue.put(codes_N[part], self._frequencies_S)
            self._learn(codes_N[part])

    def get(self, queue: Decoder, count: int) -> UInt8:
        codes_N = np.empty(count, dtype=np.uint8)
        for part in self._parts(count):
            codes_N[part] = queue.get(part.stop - part.start, self._frequencies_S)
            self._learn(codes_N[part])
        return codes_N

    def _parts(self, count: int) -> Iterator[slice]:
        """Split `count` codes at block boundaries. Each part must go to `_learn` before the next is requested."""
        start = 0
        while start < count:
            stop = min(start + self._left, count)
            yield slice(start, stop)
            start = stop

    def _learn(self, codes_N: UInt8) -> None:
        self._counts_S += np.bincount(codes_N, minlength=self._counts_S.size)
        self._left -= codes_N.size
        if not self._left:
            self._block = self._left = min(2 * self._block, _LARGEST)
            self._frequencies_S = self._frequencies()

    def _frequencies(self) -> Int64:
        """Return frequencies int64[S] that are at least 1 and sum to 2^24."""
        weights_S = 2 * self._counts_S + 1
        room = (1 << PRECISION) - weights_S.size
        frequencies_S = 1 + weights_S * room // weights_S.sum()
        frequencies_S[frequencies_S.argmax()] += (1 << PRECISION) - frequencies_S.sum()
        return frequencies_S


def packed(queue: Encoder) -> bytes:
    """Finish an encoder and serialize its words."""
    words = queue.words()
    return varint(words.size) + words.astype("<u4").tobytes()


def words_of(reader: Reader, count: int) -> UInt32:
    """Read the words that encode `count` codes."""
    number = read_varint(reader, count + 2, "words of a range coder")  # no symbol takes more than 24 bits
    words = np.frombuffer(reader.take(4 * number, "words of a range coder"), dtype="<u4").astype(np.uint32)
    if number and not words[-1]:
        raise Malformed("the last word of a range coder must not be zero")
    return words


def require_end(queue: Decoder, count: int) -> None:
    """Raise Malformed if words are left over after `count` codes."""
    if not queue.is_exhausted():
        raise Malformed(f"words of a range coder: {count} symbols need fewer")


class ContextCoder:
    """A coder for mostly zero codes, arranged in rows of `columns`."""

    def __init__(
        self,
        columns: int = 1,
        encoder: Callable[[], Encoder] = fastest_encoder,
        decoder: Callable[[UInt32], Decoder] = fastest_decoder,
    ) -> None:
        self._columns = columns
        self._encoder = encoder
        self._decoder = decoder

    def encode(self, codes_N: UInt8, symbols: int) -> bytes:
        queue = self._encoder()
        models = defaultdict[int, Model](partial(Model, symbols))
        for context, block_M, here_M in _passes(codes_N, self._columns):
            models[context].put(queue, block_M[here_M])
        return packed(queue)

    def decode(self, reader: Reader, count: int, symbols: int) -> UInt8:
        queue = self._decoder(words_of(reader, count))
        models = defaultdict[int, Model](partial(Model, symbols))
        codes_N = np.zeros(count, dtype=np.uint8)
        for context, block_M, here_M in _passes(codes_N, self._columns):
            block_M[here_M] = models[context].get(queue, int(np.count_nonzero(here_M)))
        require_end(queue, count)
        return codes_N


def _passes(codes_N: UInt8, columns: int) -> Iterator[tuple[int, UInt8, npt.NDArray[np.bool_]]]:
    """Yield (context, block, mask) for each block of rows. A decoder must fill in the masked codes before resuming."""
    counts_C = np.zeros(columns, dtype=np.int64)
    row = 0
    start = 0
    while start < codes_N.size:
        rows = max(1, row // _FRACTION)
        block_M = codes_N[start : start + rows * columns]
        contexts_C = _contexts(counts_C, row)
        for context in np.unique(contexts_C).tolist():
            yield context, block_M, np.resize(contexts_C == context, block_M.size)
        start = start + rows * columns
        row = row + rows
        if start < codes_N.size:  # the last block may end within a row
            counts_C += np.count_nonzero(block_M.reshape(rows, columns), axis=0)


def _contexts(counts_C: npt.NDArray[np.int64], rows: int) -> npt.NDArray[np.int32]:
    """Compute the context k_j of every column."""
    near_C = 4 * counts_C
    near_C[1:] += counts_C[:-1]
    near_C[:-1] += counts_C[1:]
    _, digits_C = np.frexp(_FINENESS * near_C // (rows + 1))
    return digits_C
