"""Transform coding: send only the principal directions of a layer's update, at a few bits per coefficient.

The gradient of a layer is a sum of outer products, one for each picture and position, so a few directions
hold most of an update's energy. T. Vogels, S. P. Karimireddy, M. Jaggi, "PowerSGD: Practical Low-Rank Gradient
Compression for Distributed Optimization", NeurIPS 2019, arXiv 1905.13727, send such factors as floats. Here they are a
Karhunen–Loève transform with one quantizer step Δ for all coefficients, which costs the fewest bits for a given mean
square error (V. K. Goyal, "Theoretical Foundations of Transform Coding", IEEE Signal Processing Magazine 18(5), 2001).

Let A be the weights as S rows of L values, L ≥ S, transposed if necessary, and A·Aᵀ = U·Λ·Uᵀ, Λ₁ the largest:

    Q = round(f·U), f = min(√Λ₁/Δ, 127)         integer directions, as fine as their coefficients
    C = round(Q⁺·A/σ), σ = Δ/f                  coefficients, shrunk towards zero by 0.15 before they are rounded
    Â = σ·Q·C                                   without directions that save less than Δ²/10 of square error per bit

σ is doubled until no coefficient is above 127. Sums of 255 products of such numbers are integers below 2²⁴, which
float32 adds up exactly in any order, so every processor reads the same values.

Layout: byte R, the number of directions; unless it is 0, float32 σ > 0, R + 1 bytes t from 1 to 127, and the words of a
`range_coder`: all of Q, direction by direction, then the coefficients of each direction. Each of these R + 1 parts has
its own model and holds integers from −t to t, offset by t.
"""

import struct
from math import frexp, sqrt
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec.coded import Dense
from bitfleet.protocol.codec.range_coder import Model, fastest_decoder, fastest_encoder, packed, require_end, words_of
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.reader import Reader, finite

Float64 = npt.NDArray[np.float64]

_ROUNDING_BIAS: Final = 0.15
"""The rounding bias towards zero. Near a midpoint, the smaller level is about as accurate and takes fewer bits."""
_BIT_PRICE: Final = 0.1
"""The value of one bit, in units of Δ². A bit cuts the error of finely quantized values by (2·ln 2)·Δ²/12 =
0.116·Δ²."""
_LARGEST: Final = 127
_DIRECTIONS: Final = 255


class Klt:
    """Spends bits on the directions with the most energy. A weight is treated as a matrix with one row per output."""

    def __init__(self, step: float, columns: int = 1) -> None:
        self._step = step
        self._columns = columns

    def with_columns(self, columns: int) -> "Klt":
        return Klt(self._step, columns)

    def encode(self, values_N: Float32, rng: np.random.Generator, seed: int) -> bytes:  # noqa: ARG002
        a_SL = _as_wide_matrix(values_N.reshape(-1, self._columns))
        fineness, q_RS = _directions(a_SL, self._step)
        if not len(q_RS):
            return b"\0"
        y_RL = (np.linalg.pinv(q_RS.T) @ a_SL).astype(np.float32)
        del a_SL  # twice the tensor's size
        unit = float(np.float32(self._step / fineness))
        _, doublings = frexp(float(np.abs(y_RL).max()) / (_LARGEST * unit))
        unit *= 2.0 ** max(0, doublings)
        price = _BIT_PRICE * (unit * fineness) ** 2
        pairs = ((q_S, _levels(q_S, y_L, unit, price)) for q_S, y_L in zip(q_RS, y_RL, strict=True))
        sent = [(q_S, c_L) for q_S, c_L in pairs if c_L.any()]
        if not sent:
            return b"\0"
        parts = [np.concatenate([q_S for q_S, _ in sent]), *(c_L for _, c_L in sent)]
        tops = [int(np.abs(part).max()) for part in parts]
        queue = fastest_encoder()
        for top, part in zip(tops, parts, strict=True):
            Model(2 * top + 1).put(queue, (part + top).astype(np.uint8))
        return struct.pack("<Bf", len(sent), unit) + bytes(tops) + packed(queue)

    def read(self, reader: Reader, count: int, seed: int) -> Dense:  # noqa: ARG002
        """Decode σ·Q·C as float32[count]."""
        rows = count // self._columns
        short, long = sorted((rows, self._columns))
        number = reader.byte("directions")
        if number > short:
            raise Malformed(f"{number} directions: expected at most {short}")
        if not number:
            return Dense(np.zeros(count, dtype=np.float32))
        unit = reader.float("step")
        tops = reader.take(number + 1, "largest levels")
        if unit <= 0 or not all(1 <= top <= _LARGEST for top in tops):
            raise Malformed(f"step {unit}, levels up to {list(tops)}: expected above 0, and 1 to {_LARGEST}")
        sizes = [number * short, *[long] * number]
        queue = fastest_decoder(words_of(reader, sum(sizes)))
        parts = [Model(2 * top + 1).get(queue, size) - np.float32(top) for top, size in zip(tops, sizes, strict=True)]
        require_end(queue, sum(sizes))
        a_SL = parts[0].reshape(number, short).T @ np.stack(parts[1:])
        a_SL += 0  # turns −0 into 0; the sign would depend on the summation order
        with np.errstate(over="ignore"):
            a_SL *= np.float32(unit)
        return Dense(finite((a_SL if rows <= self._columns else a_SL.T).reshape(-1), "values of a transform"))


def _as_wide_matrix(a: Float32) -> Float64:
    """Transpose a matrix if it has more rows than columns."""
    return (a if a.shape[0] <= a.shape[1] else a.T).astype(np.float64)


def _directions(a_SL: Float64, step: float) -> tuple[float, Float64]:
    """Return f and the integer directions Q, float64[R, S]. Skip directions not worth one bit per component."""
    energy_S, u_SS = np.linalg.eigh(a_SL @ a_SL.T)
    number = int(np.count_nonzero(energy_S > _BIT_PRICE * step**2 * len(a_SL)))
    fineness = min(sqrt(max(0.0, energy_S[-1])) / step, _LARGEST)
    q_RS = np.rint(fineness * u_SS.T[::-1][: min(number, _DIRECTIONS)])
    q_RS = q_RS[q_RS.any(axis=1)]
    largest_R1 = np.abs(q_RS).argmax(axis=1, keepdims=True)
    return fineness, q_RS * np.sign(np.take_along_axis(q_RS, largest_R1, axis=1))  # LAPACK's signs are arbitrary


def _levels(q_S: Float64, y_L: Float32, unit: float, price: float) -> Float32:
    """Quantize a direction's coefficients, float32[L]. Return zeros if the direction is not worth its bits."""
    y_L = y_L / np.float32(unit)
    c_L = np.rint(y_L - np.copysign(np.float32(_ROUNDING_BIAS), y_L))
    saved = unit**2 * (q_S @ q_S) * float((c_L * (2 * y_L - c_L)).sum(dtype=np.float64))
    return c_L if saved > price * (_bits(q_S) + _bits(c_L)) else np.zeros_like(c_L)


def _bits(numbers_N: Float32 | Float64) -> float:
    """Estimate the range-coded size in bits from the entropy, ignoring the cost of adapting the model."""
    _, counts_K = np.unique(numbers_N, return_counts=True)
    return float(-(counts_K * np.log2(counts_K / numbers_N.size)).sum())
