"""Fixed-point arithmetic: each value is rounded to rint(x·2^F) once, on arrival, and only added after that."""

from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.model.precision import Float32

Int64 = npt.NDArray[np.int64]
Float64 = npt.NDArray[np.float64]

DELTA_BITS: Final = 32
"""Fraction bits of deltas. The error per value is below 2⁻³³, and sums fit while Σ n·|Δ| < 2³¹."""
MOMENT_BITS: Final = 20
"""Fraction bits of moments, which are sent with 11 significant bits. Sums fit while Σ n·(σ² + μ²) < 2⁴³."""
HEADROOM: Final = (1 << 63) - 1
MAX_UPDATES: Final = 1024
"""Maximum updates per round. An update is accepted only if this many copies of it would not overflow the sum."""
BLOCK: Final = 1 << 14
"""Number of values processed at a time. Several 64-bit buffers of this size fit in the cache."""


class MergeError(Exception):
    """The updates cannot be summed; nothing was added."""


def scaled(values_X: Float32 | Float64, bits: int) -> Float64:
    """Return rint(x·2^bits) as float64."""
    return np.rint(values_X * np.float64(2.0**bits))


def writable(sum_N: Int64) -> Int64:
    """Return `sum_N`, or a copy if it is a read-only view of received bytes (see `serialization`)."""
    return sum_N if sum_N.flags.writeable else sum_N.copy()


def whole(value: float) -> float:
    """Convert a single delta to fixed point, as `scaled` does."""
    return float(np.rint(value * 2.0**DELTA_BITS))


def bound_of(name: str, peak: float, weight: int) -> int:
    """Return `peak` × `weight` as a Python integer.

    Raises:
        MergeError: the product exceeds 64 bits or is not finite.
    """
    if not peak * weight < 2.0**63:
        raise MergeError(f"tensor {name}: {peak:g} fixed-point units × {weight} does not fit 64 bits")
    return int(peak) * weight
