"""Uniform quantization, over a tensor's range or with a fixed step.

`Uniform` rounds stochastically, or to the nearest level inside an error-feedback loop.
D. Alistarh et al., "QSGD: Communication-Efficient SGD via Gradient Quantization and Encoding", NeurIPS 2017,
arXiv 1610.02132; over [min, max] as in A. Reisizadeh et al., "FedPAQ", AISTATS 2020, arXiv 1909.13014.

With R = max − min and step s = R/(2^b − 1), code = ⌊(v − min)/s + u⌋, u ~ U[0, 1): unbiased, the error of one value
is below s and its variance at most s²/4. With feedback it need not be unbiased, and u = ½ halves the mean
square error, from s²/6 to s²/12 where values spread evenly.

Layout: float32 min, float32 max, then the codes in the coder's layout, by default `bitpack`.

`Step` has a fixed step, so the number of bits depends on the range of the values.
L. Qu, S. Song, C.-Y. Tsui, "FedDQ: Communication-Efficient Federated Learning with Descending Quantization", arXiv
2110.02291, fixes a resolution Δ and takes ⌈log₂(range/Δ)⌉ bits; the rounding is QSGD's (D. Alistarh et al., NeurIPS
2017, arXiv 1610.02132). A given mean square error costs the fewest bits when spread evenly, so one Δ serves all rounds
and tensors. Small updates take few bits, or none if a whole tensor rounds to one level.

    k = ⌊v/Δ + u⌋, u ~ U[0, 1)      kΔ: unbiased, |error| < Δ, variance f(1 − f)·Δ² ≤ Δ²/4 with f = v/Δ − ⌊v/Δ⌋
    with feedback, u = ½            |error| ≤ Δ/2, mean square Δ²/12 where values spread evenly

With an entropy coder, normal values of deviation σ ≫ Δ take log₂(σ/Δ) + ½·log₂(2πe) bits; the last term is 2.05.

The step is doubled until at most 256 levels are needed and all are within ±2²⁴. Codes then have at most 8 bits, and
levels are exact in float32, so one multiplication reproduces a value bit for bit.

Layout: float32 step > 0, int32 low, uint8 top, all little-endian; unless top is 0, the codes, each from 0 to top, in
the coder's layout, by default `bitpack`. Value = (low + code)·step. If top is 0, all codes are 0.
"""

import struct
from math import ceil, floor
from typing import Final

import numpy as np

from bitfleet.protocol.codec.base import Coder
from bitfleet.protocol.codec.bitpack import Bitpack
from bitfleet.protocol.codec.coded import Dense
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.reader import Reader, finite

_BLOCK: Final = 1 << 14
_NARROW: Final = 1e-30
"""For narrower ranges, the scale factor would overflow float32."""


class Uniform:
    """Uses 1 to 8 bits per value, plus eight bytes for the range."""

    def __init__(self, bits: int, coder: Coder | None = None, *, nearest: bool = False) -> None:
        self._top = (1 << bits) - 1
        self._nearest = nearest
        self._coder = coder or Bitpack()

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:  # noqa: ARG002
        """Round with `rng`, which draws u in steps of 2⁻¹⁶, or to nearest."""
        low = values_N.min()
        high = values_N.max()
        span = float(high) - float(low)
        wide_N = values_N if span > _NARROW else values_N.astype(np.float64)
        codes_N = np.empty(values_N.size, dtype=np.uint8)
        for start in range(0, values_N.size, _BLOCK):
            part = slice(start, start + _BLOCK)
            position_B = (wide_N[part] - low) * (self._top / span if span else 0.0)
            position_B += np.float32(0.5) if self._nearest else drawn(rng, position_B.size)
            codes_N[part] = np.minimum(position_B.astype(np.int16), self._top)  # a sum may be rounded up
        head = np.array([low, high], dtype="<f4").tobytes()
        return head + self._coder.encode(codes_N, self._top + 1)

    def read(self, reader: Reader, count: int, seed: int) -> Dense:  # noqa: ARG002
        low, high = (float(bound) for bound in reader.floats(2, "uniform range"))
        if low > high:
            raise Malformed(f"uniform range: minimum {low} is above maximum {high}")
        codes_N = self._coder.decode(reader, count, self._top + 1)
        return Dense((low + np.arange(self._top + 1) * ((high - low) / self._top)).astype(np.float32)[codes_N])


def drawn(rng: np.random.Generator, count: int) -> Float32:
    """Draw float32[count] uniformly from [0, 1) in steps of 2⁻¹⁶. Each random word gives four values, for speed."""
    words = np.asarray(rng.bit_generator.random_raw(-(-count // 4)), dtype="<u8")
    return np.multiply(words.view(np.uint16)[:count], np.float32(2**-16), dtype=np.float32)


FARTHEST_LEVEL: Final = 1 << 24
"""The largest magnitude of a level. Above it, float32 cannot represent every integer."""
_MOST_LEVELS_APART: Final = 255
"""The largest distance between the lowest and highest level, so that a code fits in a byte."""
_FINEST_STEP: Final = 2.0**-149
"""The smallest positive float32. Unlike 0, it can be doubled until the step fits."""


class Step:
    """Uses 0 to 8 bits per value, depending on the tensor's range, plus nine bytes."""

    def __init__(self, step: float, coder: Coder | None = None, *, nearest: bool = False) -> None:
        """`step` is Δ. It is rounded to float32 and may be doubled repeatedly for a tensor with a wide range."""
        self._step = max(float(np.float32(step)), _FINEST_STEP)
        self._coder = coder or Bitpack()
        self._nearest = nearest

    def with_step(self, step: float) -> "Step":
        return Step(step, self._coder, nearest=self._nearest)

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:  # noqa: ARG002
        """Round with `rng`, which draws u in steps of 2⁻¹⁶, or to nearest."""
        step, first = _fitting(self._step, float(values_N.min()), float(values_N.max()))
        codes_N = np.empty(values_N.size, dtype=np.uint8)
        for start in range(0, values_N.size, _BLOCK):
            part = slice(start, start + _BLOCK)
            position_B = np.multiply(values_N[part], 1 / step, dtype=np.float64)
            position_B -= first
            position_B += 0.5 if self._nearest else drawn(rng, position_B.size)
            codes_N[part] = position_B  # positions are non-negative, so truncation rounds down
        lowest = codes_N.min()
        codes_N -= lowest
        top = int(codes_N.max())
        head = struct.pack("<fiB", step, first + int(lowest), top)
        return head + self._coder.encode(codes_N, top + 1) if top else head

    def read(self, reader: Reader, count: int, seed: int) -> Dense:  # noqa: ARG002
        """Decode (low + code)·step as float32[count]."""
        step = reader.float("step")
        if step <= 0:
            raise Malformed(f"step {step}: expected above 0")
        low, top = struct.unpack("<iB", reader.take(5, "levels of a step"))
        if low < -FARTHEST_LEVEL or low + top > FARTHEST_LEVEL:
            raise Malformed(f"levels from {low} to {low + top}: expected within ±{FARTHEST_LEVEL}")
        with np.errstate(over="ignore"):
            ends_2 = np.array([low, low + top], dtype=np.float32) * np.float32(step)
        finite(ends_2, f"levels from {low} to {low + top} of step {step:g}")
        if not top:
            return Dense(np.full(count, ends_2[0]))
        values_N = self._coder.decode(reader, count, top + 1).astype(np.float32)
        values_N += np.float32(low)
        values_N *= np.float32(step)
        return Dense(values_N)


def _fitting(step: float, low: float, high: float) -> tuple[float, int]:
    """Double the step until [low, high] fits. Return the step and the highest level at or below `low`."""
    while True:
        first = floor(low * (1 / step))
        last = ceil(high * (1 / step))
        if first >= -FARTHEST_LEVEL and last <= FARTHEST_LEVEL and last - first <= _MOST_LEVELS_APART:
            return step, first
        step *= 2
