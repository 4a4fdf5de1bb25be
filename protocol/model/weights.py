"""Convert trained tensors to integer weights. The trainer, exporter and reference share this definition.

    latent ── standardized (networks with GroupNorm) ── codes on the grid of the width, times a step per channel

**Separate grids.** Each width has its own step s_b: `protocol.model.precision.quantize_weight`; at 1 bit s_1 = mean|w|.

**Nested codes.** One 8-bit code serves every width (P. Nair et al., "Matryoshka Quantization", ICML 2025,
arXiv 2502.06786, for language models). With the code's step s and c = clip(⌊w/s⌉, −64, 64), the b-bit code is made of
the leading b bits of the 7 bits that c + 64 has (65 levels a side round down to 64):

    k = min(c + 64, 127) ≫ (7 − b)        q_b = 2k + 1 − 2^b        v̂_b = r_b · s · 2^(6−b) · q_b        1 ≤ b ≤ 6
    v̂_8 = s · c

r_b is learned per width and channel and starts at 1. 7 bits are unsupported: odd codes up to ±127 would exceed [−64,
64].
"""

from dataclasses import dataclass
from functools import lru_cache
from itertools import accumulate
from typing import Final

import numpy as np

from bitfleet.protocol.codec import bitpack
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.architecture import Architecture, Layer, Role, Tensors
from bitfleet.protocol.model.precision import (
    EVERY_INT8,
    MAX_WEIGHT_CODE,
    Float32,
    Int8,
    Precision,
    UInt8,
    binary_step,
    is_mid_rise,
    max_code,
    quantize_weight,
    replaced,
    step_of,
)

NESTED_BITS: Final = (1, 2, 3, 4, 5, 6, 8)
STANDARD_EPSILON: Final = 1e-10
"""Added to a filter's sum of squares, so that an all-zero filter stays zero."""


@dataclass(frozen=True, slots=True)
class CodedWeight:
    """Integer weights int8[O, …], their step per channel float32[O], and their bit width."""

    codes_OX: Int8
    step_O: Float32
    bits: int


def coded_weight(network: Architecture, layer: Layer, precision: Precision, tensors: Tensors) -> CodedWeight:
    """The weight of a layer as integers.

    Args:
        network: the layer's table.
        layer: a row with weights.
        precision: 1 to 8 weight bits.
        tensors: those of `network.tensors(precision)`.

    Raises:
        Unsupported: nested codes have no such width.
    """
    bits = precision.bits_of(pinned=layer.pinned)
    weight_OX = latent_weight(network, layer, tensors)
    if network.nested:
        return _nested_weight(layer, bits, weight_OX, tensors)
    step_O = binary_step(weight_OX) if bits == 1 else step_of(tensors[f"{layer.name}.{Role.WEIGHT_LOG_STEP}"])
    return CodedWeight(quantize_weight(weight_OX, step_O, bits), step_O, bits)


def latent_weight(network: Architecture, layer: Layer, tensors: Tensors) -> Float32:
    """The float32 weight that is quantized: as trained, or standardized."""
    weight_OX = tensors[f"{layer.name}.{Role.WEIGHT}"]
    return standardized(weight_OX) if network.standardizes(layer) else weight_OX


def standardized(weight_OX: Float32) -> Float32:
    """Each filter shifted to mean 0 and scaled to Euclidean norm 1; sums in float64 (arXiv 1903.10520)."""
    rows_OX = weight_OX.reshape(len(weight_OX), -1).astype(np.float64)
    rows_OX = rows_OX - rows_OX.mean(axis=1, keepdims=True)
    norm_O1 = np.sqrt((rows_OX**2).sum(axis=1, keepdims=True) + STANDARD_EPSILON)
    return (rows_OX / norm_O1).astype(np.float32).reshape(weight_OX.shape)


def leading_bits(codes_OX: Int8, bits: int) -> Int8:
    """The b-bit codes (odd, ±(2^b − 1)) inside 8-bit codes in [−64, 64]; at 8 bits the codes themselves.

    Raises:
        Unsupported: nested codes have no such width.
    """
    require_nested(bits)
    if bits == 8:
        return codes_OX
    return replaced(codes_OX, _leading(bits))


@lru_cache
def _leading(bits: int) -> bytes:
    """Build the lookup table from int8 to b-bit codes. It is valid only in [−64, 64]."""
    k = np.minimum(EVERY_INT8 + MAX_WEIGHT_CODE, 2 * MAX_WEIGHT_CODE - 1) >> (7 - bits)
    return (2 * k + 1 - (1 << bits)).astype(np.int8).tobytes()


def require_nested(bits: int) -> None:
    """Raise Unsupported unless nested codes have such a width."""
    if bits not in NESTED_BITS:
        raise Unsupported(f"nested codes of {bits} bits: expected one of {NESTED_BITS}")


def nested_unit(code_step_O: Float32, log_scale_O: Float32, bits: int) -> Float32:
    """Return the step of a nested code below 8 bits: r_b · s · 2^(6−b), float32[O]."""
    return ((step_of(log_scale_O) * code_step_O) * np.float32(2.0 ** (6 - bits))).astype(np.float32)


def _nested_weight(layer: Layer, bits: int, weight_OX: Float32, tensors: Tensors) -> CodedWeight:
    code_step_O = step_of(tensors[f"{layer.name}.{Role.CODE_LOG_STEP}"])
    codes_OX = leading_bits(quantize_weight(weight_OX, code_step_O, 8), bits)
    if bits == 8:
        return CodedWeight(codes_OX, code_step_O, bits)
    return CodedWeight(codes_OX, nested_unit(code_step_O, tensors[f"{layer.name}.{Role.WIDTH_LOG_SCALE}"], bits), bits)


# --- How a model file stores the integers: as bytes, or in planes of 4, 2 and 1 bits ---

PLANES: Final = {1: (1,), 2: (2,), 3: (2, 1), 4: (4,), 5: (4, 1), 6: (4, 2), 7: (4, 2, 1), 8: (8,)}
"""Widths of the planes of a code, lowest bits first; each divides a byte."""
MAX_INT4: Final = 7


@dataclass(frozen=True, slots=True)
class Grid:
    """The integers −largest, −largest + spacing, …, largest of `bits` bits."""

    bits: int
    largest: int
    spacing: int

    @property
    def has_zero(self) -> bool:
        return self.largest % self.spacing == 0

    @property
    def is_int4(self) -> bool:
        """Whether the grid fits ONNX's INT4 type."""
        return self.bits == 4 and self.largest <= MAX_INT4

    @property
    def shifts(self) -> tuple[int, ...]:
        """The bit offset of each plane within a code's index."""
        return tuple(accumulate(PLANES[self.bits], initial=0))[:-1]

    def holds(self, codes_OX: Int8) -> bool:
        """Whether every code is on the grid."""
        allowed = np.arange(-self.largest, self.largest + 1, self.spacing, dtype=np.int8).tobytes()
        return not codes_OX.tobytes().translate(None, allowed)  # deletes the allowed codes; faster than any NumPy loop

    def index(self, codes_N: Int8) -> UInt8:
        """Return each code's position on the grid, uint8[N]."""
        table = ((EVERY_INT8 + self.largest) // self.spacing).astype(np.uint8)
        return replaced(codes_N, table.tobytes()).view(np.uint8)

    def folded(self, codes_OX: Int8, effect_O: Int8) -> Int8:
        """Apply folded normalisation to the codes. Each channel is unchanged (1), negated (−1) or dead (0).

        A grid without a 0 keeps the sign of a dead channel's codes.
        """
        effect = effect_O.reshape(-1, *(1,) * (codes_OX.ndim - 1))
        dead = np.int8(0) if self.has_zero else np.sign(codes_OX)
        return np.where(effect == 0, dead, codes_OX * effect)

    def stored(self, codes_OX: Int8) -> tuple[bytes, ...]:
        """Return the codes as a model file stores them, with one run of bytes per plane."""
        codes_N = codes_OX.reshape(-1)
        if self.bits == 8:
            return (codes_N.tobytes(),)
        if self.is_int4:
            return (bitpack.pack((codes_N & 0xF).astype(np.uint8), 4),)
        index_N = self.index(codes_N)
        return tuple(
            bitpack.pack(index_N >> np.uint8(shift) & np.uint8((1 << width) - 1), width)
            for shift, width in zip(self.shifts, PLANES[self.bits], strict=True)
        )


def grid_of(architecture: Architecture, layer: Layer, precision: Precision) -> Grid:
    """The grid of a layer's weights at 1 to 8 bits."""
    bits = precision.bits_of(pinned=layer.pinned)
    if architecture.nested and bits < 8:
        return Grid(bits, (1 << bits) - 1, 2)
    return Grid(bits, max_code(bits), 2 if is_mid_rise(bits) else 1)
