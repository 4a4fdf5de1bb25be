"""Codecs for groups of small tensors: gains, offsets, steps and moments, a few hundred values each.

The parameters of all tensors come first, followed by all values, so a hundred tensors can be read in a handful
of operations. Each tensor has its own range or exponent. Values are stored as in the per-tensor codecs:

    fp32          float32 values
    uniform:8     float32 minimum and maximum of each tensor; then one byte per value (`uniform`)
    half          int8 exponent of each tensor; then one float16 per value (`half`)
"""

from dataclasses import dataclass
from typing import Protocol

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.coded import Coded, Dense
from bitfleet.protocol.codec.floats import Sizes, exponents_of, from_halves, to_halves
from bitfleet.protocol.codec.uniform import drawn
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.wire.reader import Reader

_TOP = 255


class Grouped(Coded, Protocol):
    """The N finite values of S small tensors."""

    def part(self, tensors: slice, place: slice) -> "Grouped":
        """Select a range of tensors. `place` is the range of their values."""
        ...


@dataclass(frozen=True, slots=True)
class Ranged:
    """One byte per value within each tensor's range: float32(code · step + low), computed in float64."""

    low_S: npt.NDArray[np.float64]
    high_S: npt.NDArray[np.float64]
    sizes_S: Sizes
    codes_N: UInt8

    @property
    def step_S(self) -> npt.NDArray[np.float64]:
        return (self.high_S - self.low_S) / _TOP

    def values(self) -> Float32:
        values_N = self.codes_N * np.repeat(self.step_S, self.sizes_S)
        values_N += np.repeat(self.low_S, self.sizes_S)
        return values_N.astype(np.float32)

    def norm(self) -> float:
        return Dense(self.values()).norm()

    def peak(self) -> float:
        """Return the largest bound. No value exceeds it, because bounds are float32 and rounding is monotonic."""
        return float(np.maximum(self.high_S.max(), -self.low_S.min()))

    def part(self, tensors: slice, place: slice) -> "Ranged":
        return Ranged(self.low_S[tensors], self.high_S[tensors], self.sizes_S[tensors], self.codes_N[place])


class GroupCodec(Protocol):
    """Encodes and decodes the concatenated values of S tensors."""

    def encode(self, values_N: Float32, sizes_S: Sizes, rng: np.random.Generator) -> bytes | memoryview:
        """Encode finite values; `sizes_S`, at least 1 each, add up to N."""
        ...

    def read(self, reader: Reader, sizes_S: Sizes) -> Grouped:
        """Read N values.

        Raises:
            Incomplete: the data is truncated.
            Malformed: a range or an exponent is invalid, or a value is not finite.
        """
        ...


class Floats:
    """Uncompressed float32 values."""

    def encode(self, values_N: Float32, sizes_S: Sizes, rng: np.random.Generator) -> memoryview:  # noqa: ARG002
        return np.ascontiguousarray(values_N, dtype="<f4").data.cast("B")

    def read(self, reader: Reader, sizes_S: Sizes) -> Dense:
        return Dense(reader.floats(int(sizes_S.sum()), "side tensors"))


class Ranges:
    """One byte per value over each tensor's own range, rounded stochastically."""

    def encode(self, values_N: Float32, sizes_S: Sizes, rng: np.random.Generator) -> bytes:
        starts_S = np.cumsum(sizes_S) - sizes_S
        low_S = np.minimum.reduceat(values_N, starts_S)
        high_S = np.maximum.reduceat(values_N, starts_S)
        span_S = high_S.astype(np.float64) - low_S
        scale_S = np.divide(_TOP, span_S, out=np.zeros_like(span_S), where=span_S > 0)
        position_N = (values_N - np.repeat(low_S.astype(np.float64), sizes_S)) * np.repeat(scale_S, sizes_S)
        codes_N = np.minimum(position_N + drawn(rng, values_N.size), _TOP).astype(np.uint8)
        return np.stack([low_S, high_S], axis=1).astype("<f4").tobytes() + codes_N.tobytes()

    def read(self, reader: Reader, sizes_S: Sizes) -> Ranged:
        ends_2S = reader.floats(2 * sizes_S.size, "ranges of side tensors").reshape(-1, 2).T
        low_S, high_S = np.ascontiguousarray(ends_2S, dtype=np.float64)
        if (low_S > high_S).any():
            wrong = int((low_S > high_S).argmax())
            raise Malformed(f"range of side tensor {wrong}: minimum {low_S[wrong]} is above maximum {high_S[wrong]}")
        codes_N = np.frombuffer(reader.take(int(sizes_S.sum()), "bytes of side tensors"), dtype=np.uint8)
        return Ranged(low_S, high_S, sizes_S, codes_N)


class Halves:
    """float16 values with an exponent for each tensor."""

    def encode(self, values_N: Float32, sizes_S: Sizes, rng: np.random.Generator) -> bytes:  # noqa: ARG002
        peaks_S = np.maximum.reduceat(np.abs(values_N), np.cumsum(sizes_S) - sizes_S)
        exponents_S = exponents_of(peaks_S)
        return exponents_S.tobytes() + to_halves(values_N, np.repeat(exponents_S, sizes_S)).tobytes()

    def read(self, reader: Reader, sizes_S: Sizes) -> Dense:
        what = "half floats of side tensors"
        exponents_S = np.frombuffer(reader.take(sizes_S.size, what), dtype=np.int8)
        halves_N = np.frombuffer(reader.take(2 * int(sizes_S.sum()), what), dtype="<f2")
        return Dense(from_halves(halves_N, exponents_S, what, sizes_S))
