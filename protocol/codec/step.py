"""Uniform quantization with a fixed step. The number of bits depends on the range of the values.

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
from bitfleet.protocol.codec.uniform import drawn
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.reader import Reader, finite

FARTHEST: Final = 1 << 24
"""The largest magnitude of a level. Above it, float32 cannot represent every integer."""
_MOST: Final = 255
"""The largest distance between the lowest and highest level, so that a code fits in a byte."""
_FINEST: Final = 2.0**-149
"""The smallest positive float32. Unlike 0, it can be doubled until the step fits."""
_BLOCK: Final = 1 << 14


class Step:
    """Uses 0 to 8 bits per value, depending on the tensor's range, plus nine bytes."""

    def __init__(self, step: float, coder: Coder | None = None, *, nearest: bool = False) -> None:
        """`step` is Δ. It is rounded to float32 and may be doubled repeatedly for a tensor with a wide range."""
        self._step = max(float(np.float32(step)), _FINEST)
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
        if low < -FARTHEST or low + top > FARTHEST:
            raise Malformed(f"levels from {low} to {low + top}: expected within ±{FARTHEST}")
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
        if first >= -FARTHEST and last <= FARTHEST and last - first <= _MOST:
            return step, first
        step *= 2
