"""The integer arithmetic that every exported network follows, bit for bit, on every processor.

    accumulator = Σ (q_x − z_x) · q_w + bias                  int32, exact
    y           = clip(rint(float32(accumulator) · M) + z)    rint rounds half to even
    M           = float32(float32(s_x · s_w) / s_y)           one per output channel

Activations are stored as uint8: value = s · (q − z). After a ReLU z = 0; a residual branch before its add is signed,
z = 128. b activation bits clip q to 2^b levels, starting at z − 2^(b−1) if signed, else at 0. Weight integers are
symmetric, their zero point is always 0. The add of two branches of one scale is clip(a − z_a + b − z_b + z); average
pooling is clip(rint(float32(Σ (q_x − z_x)) · M) + z) with M = float32(s_x / (HW · s_y)).

A ReLU6 lowers the highest level to rint(6/s), if that is less than 255.

A `FEATURES` layer averages each cell of its grid in the same way. It looks up its roots in a table by Σ q_x, because
runtimes differ in the last bit of a square root.

A narrowed signed stream has its own zero point. At 2 to 4 bits it is learned as an offset β: z = clip(rint(−β/s), 0,
2^b − 1) (LSQ+, Y. Bhalgat et al., CVPR Workshops 2020, arXiv 2004.09576). At 1 bit the values are ±s, stored as 2 and 0
around z = 1, and a convolution pads with −s rather than with 0, which XNOR kernels cannot represent.

ONNX Runtime evaluates QLinearConv exactly this way on x86 and ARM.
"""

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.export.errors import ExportError
from bitfleet.protocol.model.architecture import INPUT_STEP, Kind, Layer, Shape
from bitfleet.protocol.model.feature_layers import cells
from bitfleet.protocol.model.precision import Float32, Precision, activation_range
from bitfleet.protocol.model.weights import NESTED_BITS

Int32 = npt.NDArray[np.int32]
UInt8 = npt.NDArray[np.uint8]

MAX_STORED: Final = 255
SIGNED_ZERO_POINT: Final = 128
ACTIVATION_BITS: Final = (1, 2, 3, 4, 8)
"""The activation widths that the exporter supports."""


@dataclass(frozen=True, slots=True)
class Coding:
    """How activations are stored: value = step · (stored − zero), stored in [low, high].

    Attributes:
        step: float32, positive.
        zero: the stored value that stands for 0.
        low: the smallest stored value.
        high: the largest stored value.
        pad: the stored value that a convolution pads with.
    """

    step: np.float32
    zero: int = 0
    low: int = 0
    high: int = MAX_STORED
    pad: int = 0

    @property
    def is_narrow(self) -> bool:
        """Whether the range is smaller than that of uint8."""
        return (self.low, self.high) != (0, MAX_STORED)


def picture_coding(zero: int) -> Coding:
    """Return the coding of pictures: 8 bits, with the network's grey level as zero point."""
    return Coding(np.float32(INPUT_STEP), zero, pad=zero)


def plain_coding(step: np.float32, bits: int, *, signed: bool) -> Coding:
    """Return the coding of a scale group. The zero point is 128 if it is signed, otherwise 0."""
    zero = SIGNED_ZERO_POINT if signed else 0
    low, high = activation_range(bits, signed=signed)
    return Coding(step, zero, zero + low, zero + high, zero)


def offset_zero(step: np.float32, bits: int, offset: np.float32) -> int:
    """Convert a learned offset β to the zero point of a narrowed signed stream at 2 to 4 bits."""
    with np.errstate(over="ignore"):  # an out-of-range offset is clipped
        return int(np.clip(np.rint(-offset / step), 0, (1 << bits) - 1))


def offset_coding(step: np.float32, bits: int, zero: int) -> Coding:
    """A narrowed signed stream at 2 to 4 bits, around its learned zero."""
    return Coding(step, zero, 0, (1 << bits) - 1, zero)


def binary_coding(step: np.float32) -> Coding:
    """A narrowed signed stream at 1 bit: −step is stored as 0, +step as 2."""
    return Coding(step, zero=1, low=0, high=2, pad=0)


def require_supported(precision: Precision, *, nested: bool = False, frozen: bool = False) -> None:
    """Check that the exporter writes this precision.

    Raises:
        ExportError: it is neither fp32 nor W1 to W8 with A1, A2, A3, A4 or A8, or nested codes have no such width,
            or it is not W8A8 for a frozen backbone.
    """
    if frozen and (precision.weight_bits, precision.activation_bits) != (8, 8):
        raise ExportError(f"precision {precision}: this network is frozen, and runs only at W8A8")
    if precision.is_float:
        return
    if precision.weight_bits > 8 or precision.activation_bits not in ACTIVATION_BITS:
        raise ExportError(f"precision {precision}: the exporter writes fp32 and W1 to W8 with A1, A2, A3, A4 or A8")
    if nested and precision.weight_bits not in NESTED_BITS:
        raise ExportError(f"precision {precision}: nested codes have {NESTED_BITS} bits")


def multiplier(input_step: np.float32, scale_O: Float32, output_step: np.float32) -> Float32:
    """M of a convolution, float32[O], rounded after the product and after the quotient as ONNX Runtime does."""
    with np.errstate(over="ignore"):  # infinity is rejected later, with the layer's name
        return ((input_step * scale_O).astype(np.float32) / output_step).astype(np.float32)


def pool_multiplier(input_step: np.float32, pixels: int, output_step: np.float32) -> np.float32:
    """M of an average over `pixels` pixels, from the exact quotient."""
    return np.float32(float(input_step) / (pixels * float(output_step)))


def cell_multipliers(input_step: np.float32, shape: Shape, output_step: np.float32) -> Float32:
    """M of the average over each cell of the grid on a (C, H, W), float32[G]."""
    return np.array([pool_multiplier(input_step, int(count), output_step) for count in cells(shape).sum(axis=0)])


def root_table(input_step: np.float32, pixels: int, coding: Coding) -> UInt8:
    """The stored root of the mean of `pixels` unsigned activations, for each possible sum of their codes."""
    means = np.arange(MAX_STORED * pixels + 1) * (float(input_step) / pixels)
    return store(np.sqrt(means) / float(coding.step), coding)


def requantize(accumulator: npt.NDArray[Any], factor: Float32 | np.float32, coding: Coding) -> UInt8:
    """Convert int32 sums to uint8 activations; `factor` broadcasts over the sums."""
    with np.errstate(over="ignore"):  # infinity clips like any large value
        return store(accumulator.astype(np.float32) * factor, coding)


def store(levels: npt.NDArray[np.floating[Any]], coding: Coding) -> UInt8:
    """Quantize values given in steps: round half to even, clip, and add the zero point."""
    rounded = np.clip(np.rint(levels), coding.low - coding.zero, coding.high - coding.zero)
    return (rounded + coding.zero).astype(np.uint8)


def dequantize(stored: UInt8, coding: Coding) -> Float32:
    """Convert stored activations to float32, exactly as DequantizeLinear does."""
    return (stored.astype(np.float32) - np.float32(coding.zero)) * coding.step


def recode(x: UInt8, coding_in: Coding, coding: Coding, threshold: Float32 | None) -> UInt8:
    """Requantize activations to fewer bits. At 1 bit, `threshold` broadcasts over x and selects ±step."""
    values = dequantize(x, coding_in)
    if threshold is None:
        return store(values / coding.step, coding)
    return np.where(values >= threshold, np.uint8(coding.high), np.uint8(coding.low))


def add(left: UInt8, left_coding: Coding, right: UInt8, right_coding: Coding, coding: Coding) -> UInt8:
    """Add two residual branches and apply the ReLU. Inputs and output share one step."""
    total = left.astype(np.int32) - left_coding.zero + right - right_coding.zero + coding.zero
    return np.clip(total, coding.low, coding.high).astype(np.uint8)


def pixels(layer: Layer) -> int:
    """How many pixels global average pooling sums.

    Raises:
        ExportError: the layer is of another kind.
    """
    if layer.kind not in {Kind.AVGPOOL, Kind.FEATURES}:
        raise ExportError(f"layer {layer.name} is {layer.kind}: expected {Kind.AVGPOOL}")
    return layer.in_shape[1] * layer.in_shape[2]
