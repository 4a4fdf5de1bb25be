"""One-bit codecs: the sign or a stochastic sign of each value, and one scale per tensor.

`Sign`: the mean magnitude is the scale. J. Bernstein et al., "signSGD: Compressed Optimisation for Non-Convex
Problems", ICML 2018, arXiv 1802.04434; the scaled sign is a contraction, ‖v − C(v)‖² ≤ (1 − ‖v‖₁²/(N‖v‖₂²))·‖v‖², so
with error feedback it converges (S. P. Karimireddy et al., "Error Feedback Fixes SignSGD", ICML 2019, arXiv
1901.09847).

`StochasticSign`: +s with probability (1 + v/s)/2, else −s. R. Jin, Y. Huang, X. He, H. Dai, T. Wu, "Stochastic-Sign SGD
for Federated Learning with Theoretical Guarantees", arXiv 2002.10940. If all devices use the step s that the
aggregator announced, Σ v̂ = s·(2·(ones) − devices): counting bits is all the merge has to do, and masks that cancel can
hide single updates. The estimate is unbiased for |v| ≤ s, and larger values are clipped. The variance of one value is
s² − v².

Layout: float32 scale ≥ 0, then ⌈N/8⌉ bytes, bit 1 for +scale (`bitpack`, one bit).
"""

from collections.abc import Sequence
from typing import Final

import numpy as np

from bitfleet.protocol.codec.bitpack import read_packed
from bitfleet.protocol.codec.coded import RunLayout, Signs
from bitfleet.protocol.codec.uniform import drawn
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.reader import Reader

_MAX_SCALE: Final = float(np.finfo(np.float32).max)
_BLOCK: Final = 1 << 14


class Sign:
    """The sign of each value."""

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:  # noqa: ARG002 (deterministic)
        blocks = (values_N[start : start + _BLOCK] for start in range(0, values_N.size, _BLOCK))
        scale = sum(float(np.abs(block).sum(dtype=np.float64)) for block in blocks) / values_N.size
        return np.array(scale, dtype="<f4").tobytes() + np.packbits(values_N >= 0, bitorder="little").tobytes()

    def read(self, reader: Reader, count: int, seed: int) -> Signs:  # noqa: ARG002
        return read_signs(reader, count)

    def run(self, counts: Sequence[int], seeds: Sequence[int]) -> RunLayout:
        return sign_run(counts, seeds)


class StochasticSign(Sign):
    """An unbiased random sign for each value."""

    def __init__(self, step: float | None = None) -> None:
        """Use the announced step. The default is each tensor's largest magnitude, which avoids clipping."""
        self._step = step

    def with_step(self, step: float) -> "StochasticSign":
        return StochasticSign(step)

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:  # noqa: ARG002
        step = np.float32(np.abs(values_N).max() if self._step is None else self._step)
        is_up_N = np.empty(values_N.size, dtype=np.bool_)
        for start in range(0, values_N.size, _BLOCK):
            part = slice(start, start + _BLOCK)
            threshold_B = drawn(rng, values_N[part].size)
            threshold_B *= 2 * step
            threshold_B -= step
            is_up_N[part] = values_N[part] >= threshold_B
        return step.astype("<f4").tobytes() + np.packbits(is_up_N, bitorder="little").tobytes()


def sign_run(counts: Sequence[int], seeds: Sequence[int]) -> RunLayout:
    """Return the layout of tensors that each have one non-negative scale."""
    return RunLayout.of(counts, seeds, rotated=False, gain=1, largest=_MAX_SCALE)


def read_signs(reader: Reader, count: int) -> Signs:
    """Read a non-negative scale and one bit per value."""
    scale = reader.float("scale")
    if scale < 0:
        raise Malformed(f"scale {scale}: expected zero or more")
    return Signs(scale, read_packed(reader, count, 1), count)
