"""Fake quantization, with one fused autograd function per quantizer.

Codes are those of `protocol.model.precision` and `protocol.model.weights` bit for bit; gradients are straight-through.
Learned steps are natural logarithms λ = log s: they stay positive, and averaging λ over devices averages s
geometrically.
"""

from math import sqrt
from typing import Any, Final

import torch
from torch import Tensor
from torch.autograd import Function
from torch.autograd.function import once_differentiable

from bitfleet.edge.training.grids import Grid
from bitfleet.protocol.model.architecture import RELU6_CEILING
from bitfleet.protocol.model.precision import MIN_STEP, activation_range, max_code
from bitfleet.protocol.model.weights import STANDARD_EPSILON, require_nested

# --- Views of tensors in memory order ---


def dense(x: Tensor) -> Tensor:
    """Return `x` if it has no gaps in memory, whatever its layout, or else a contiguous copy."""
    return x if torch.empty_like(x).stride() == x.stride() else x.contiguous()


def aligned(x: Tensor, like: Tensor) -> Tensor:
    """The same values in the layout of `like`."""
    return x if x.stride() == like.stride() else torch.empty_like(like, dtype=x.dtype).copy_(x)


def rows(x_OX: Tensor) -> Tensor:
    """Return an [O, X] view of a dense tensor, with each output channel in memory order."""
    size = x_OX[0].numel()
    return x_OX.as_strided((len(x_OX), size), (size, 1))


def step_of(log_step: Tensor) -> Tensor:
    """Compute the step in float64 and round it, because libraries differ in the last bit of a float32 exponential."""
    return log_step.double().exp().float()


# --- Inner loops ---
# All tensors are dense with the same layout, and outputs are passed as arguments.
#
# The backward pass needs one byte per activation, its *trace*. This holds the rounding error in 1/252 of a step, or
# marks the value as clipped at the top or bottom.

CLIPPED: Final = 127
"""The trace of a value above the range. A value below the range has the negative."""
FINENESS: Final = 253.9
"""Trace units per step, chosen so that the largest rounding error, half a step, stays below `CLIPPED`."""
KEPT: Final = 252.0
"""The average trace units per step after truncation to integers."""


Code = int | Tensor
"""An end of a range of codes. One that follows from a learned value is a tensor, since reading it would stall a GPU."""


def _quantize_values(values: Tensor, levels: Tensor, trace: Tensor, step: Tensor, low: Code, high: Code, /) -> None:
    """Set each level to the step times the value's code in [low, high], and its trace."""
    position = values / step
    within = _clamped(position, low, high)
    codes = within.round()
    trace.copy_(position.sub_(within).sign_().mul_(CLIPPED).add_(within.sub_(codes), alpha=FINENESS))
    torch.mul(codes, step, out=levels)


def _pass_values(gradient: Tensor, trace: Tensor, low: Code, high: Code, /) -> tuple[Tensor, Tensor]:
    """Pass the gradient inside the range. Also return Σ gradient·(code − v/s) inside, plus Σ gradient·code outside."""
    is_inside = trace.abs() < CLIPPED
    slope = torch.where(is_inside, trace * (-1 / KEPT), _clamped(trace * KEPT, low, high))
    return gradient * is_inside, slope.mul_(gradient).sum()


def _clamped(x: Tensor, low: Code, high: Code) -> Tensor:
    """Both ends are numbers, or both are tensors."""
    return x.clamp(low, high)  # type: ignore[arg-type]


def _quantize_rows(weight_OX: Tensor, levels_OX: Tensor, step_O: Tensor, unit_O: Tensor, grid: Grid, /) -> None:
    """Set levels to the code of w/s times the row's unit."""
    torch.mul(grid.encode_(rows(weight_OX) / step_O[:, None]), unit_O[:, None], out=rows(levels_OX))


def _pass_rows(
    weight_OX: Tensor, gradient_OX: Tensor, passed_OX: Tensor, step_O: Tensor, grid: Grid, /
) -> tuple[Tensor, Tensor]:
    """Pass the gradient within the grid's reach. Return Σ gradient·code and Σ passed·(w/s) for each row."""
    position_OX = rows(weight_OX) / step_O[:, None]
    slope_OX = rows(gradient_OX)
    kept_OX = rows(passed_OX)
    torch.where(position_OX.abs() <= grid.reach, slope_OX, slope_OX.new_zeros(()), out=kept_OX)
    along_position_O = (kept_OX * position_OX).sum(dim=1)
    return (grid.encode_(position_OX) * slope_OX).sum(dim=1), along_position_O


# --- Activations ---
# Quantizes activations with a learned step, plus a learned offset if they are signed and narrow.
#
# S. K. Esser, J. L. McKinstry, D. Bablani, R. Appuswamy, D. S. Modha, "Learned Step Size Quantization", ICLR 2020,
# arXiv 1902.08153. Y. Bhalgat et al., "LSQ+", CVPR Workshops 2020, arXiv 2004.09576. With λ = log s and codes in [L,
# H]:
#
#     forward       v̂ = s·clip(⌊v/s⌉, L, H)                                half to even     straight      ∂v̂/∂v = 1
# where L ≤ v/s ≤ H, else 0     step          ∂v̂/∂λ = v̂ − v where L ≤ v/s ≤ H, else v̂
#
# With an offset β (LSQ+) the range is [−z, P − z], P = 2^b − 1, and moves with the zero point z = clip(⌊−β/s⌉, 0, P),
# rounded so that what is trained is an integer grid, as exported:
#
#     step          ∂v̂/∂λ = v̂ − v inside, s·P above, 0 below              (v̂ = s·code + β, code in [0, P])     offset
# ∂v̂/∂β = 0 inside, 1 outside
#
# The gradients of λ and β are scaled by 1/√(N·H), or 1/√(N·P) with an offset. N is the number of values per picture.
#
# The backward pass needs only one byte per value (its trace). Normalisation and the next convolution already save their
# own inputs, and saving the fp32 values between them would add another 50 %.
#
# Signed activations of one bit are ±step around a learned threshold per channel: Z. Liu et al., "Bi-Real Net", ECCV
# 2018, arXiv 1808.00278 (the gradient); "ReActNet", ECCV 2020, arXiv 2003.03488 (the threshold). With u = (v − t)/s and
# λ = log s:
#
#     forward       v̂ = s where v ≥ t, else −s     straight      ∂v̂/∂v = 2 − 2|u| where |u| < 1, else 0         a
# triangle of area 2s, the height of the jump     threshold     ∂v̂/∂t = −∂v̂/∂v, summed over a channel     step
# ∂v̂/∂λ = v̂
#
# The gradients of λ and t are scaled by 1/√N, where N is the number of values per picture that share them. The step
# also sets the triangle's width, but its gradient comes only from the levels, which do not depend on that width.


def quantize_activation(values_NX: Tensor, log_step: Tensor, bits: int, *, signed: bool) -> Tensor:
    """Activations on their group's grid, as float32 multiples of the step.

    The unsigned range begins at zero, so this is the ReLU as well.

    Args:
        values_NX: float32[N, …], one row per picture.
        log_step: the group's log step, float32[1].
        bits: 1 to 8.
        signed: whether the range includes negative integers.
    """
    low, high = activation_range(bits, signed=signed)
    return _quantize(values_NX, log_step, None, low, high)


def quantize_relu6(values_NX: Tensor, log_step: Tensor, bits: int) -> Tensor:
    """Like `quantize_activation` for unsigned codes, which end at the ceiling of a ReLU6."""
    _, top = activation_range(bits, signed=False)
    high = (RELU6_CEILING / step_of(log_step.detach()).double()).clamp(1, top).round().float()  # `Layer.highest_code`
    return _quantize(values_NX, log_step, None, torch.zeros_like(high), high)


def quantize_with_offset(values_NX: Tensor, log_step: Tensor, offset: Tensor, bits: int) -> Tensor:
    """Quantize signed activations to 2^bits multiples of the step, positioned by the offset.

    Args:
        values_NX: float32[N, …], one row per picture.
        log_step: the group's log step, float32[1].
        offset: float32[1], the lowest level before rounding to a multiple of the step.
        bits: 2 to 4.
    """
    top = (1 << bits) - 1
    low = (offset.detach() / step_of(log_step.detach())).round().clamp(-top, 0)
    return _quantize(values_NX, log_step, offset, low, low + top)


def _quantize(values_NX: Tensor, log_step: Tensor, offset: Tensor | None, low: Code, high: Code) -> Tensor:
    if torch.is_grad_enabled():
        return _Activation.apply(values_NX, log_step, offset, low, high)  # type: ignore[no-untyped-call]
    step = step_of(log_step)
    return _clamped((values_NX / step).round_(), low, high).mul_(step)


class _Activation(Function):
    """Quantizes to any width, with one learned step per scale group."""

    @staticmethod
    def forward(ctx: Any, values_NX: Tensor, log_step: Tensor, offset: Tensor | None, low: Code, high: Code) -> Tensor:
        values = dense(values_NX)
        step = step_of(log_step)
        quantized = torch.empty_like(values)
        trace = torch.empty_like(values, dtype=torch.int8)
        _quantize_values(values, quantized, trace, step, low, high)
        ctx.save_for_backward(trace, step)
        ctx.low = low
        ctx.high = high
        ctx.with_offset = offset is not None
        return quantized

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, Tensor | None, None, None]:
        trace, step = ctx.saved_tensors
        low, high = (ctx.low * 0, ctx.high - ctx.low) if ctx.with_offset else (ctx.low, ctx.high)
        gradient = aligned(gradient, trace)
        passed, along_codes = _pass_values(gradient, trace, low, high)
        largest = high if isinstance(high, Tensor) else max(high, 1)
        damping = (trace[0].numel() * largest) ** -0.5
        along_offset = (gradient - passed).sum() * damping if ctx.with_offset else None
        return passed, step * along_codes * damping, along_offset, None, None


def quantize_sign(values_NCHW: Tensor, log_step: Tensor, threshold_C: Tensor) -> Tensor:
    """Quantize float32 activations to ±step. `log_step` is the group's log step, float32[1]."""
    return _Sign.apply(values_NCHW, log_step, threshold_C)  # type: ignore[no-untyped-call]


class _Sign(Function):
    """Saves its full input, because every value has its own slope."""

    @staticmethod
    def forward(ctx: Any, values_NCHW: Tensor, log_step: Tensor, threshold_C: Tensor) -> Tensor:
        ctx.save_for_backward(values_NCHW, log_step, threshold_C)
        return _signs(values_NCHW, threshold_C).mul_(step_of(log_step))

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, Tensor]:
        values_NCHW, log_step, threshold_C = ctx.saved_tensors
        step = step_of(log_step)
        per_picture = values_NCHW[0].numel()
        slope = (values_NCHW - threshold_C.view(-1, 1, 1)).div_(step).abs_().mul_(-2).add_(2).clamp_min_(0)
        passed = slope.mul_(gradient)
        along_threshold_C = passed.sum((0, 2, 3)).mul_(-1.0 / sqrt(per_picture // len(threshold_C)))
        levels = _signs(values_NCHW, threshold_C).mul_(gradient)
        along_step = levels.sum() * step / sqrt(per_picture)
        return passed, along_step, along_threshold_C


def _signs(values_NCHW: Tensor, threshold_C: Tensor) -> Tensor:
    """Return 1 where v ≥ t, else −1. Comparing in place stays in float32, which is much faster than using bool."""
    threshold = threshold_C.view(-1, 1, 1)
    return values_NCHW.clone(memory_format=torch.preserve_format).ge_(threshold).mul_(2).sub_(1)


# --- Weights ---
# Quantizes weights symmetrically per output channel, on each width's own grid or as leading bits of an 8-bit code.
#
# Own grids, 2 to 8 and 16 bits: S. K. Esser et al., "Learned Step Size Quantization", ICLR 2020, arXiv 1902.08153. With
# λ = log s, q the integer code of w and Q the largest:
#
#     forward       ŵ = s·q        q = clip(⌊w/s⌉, −Q, Q)                  (mid-tread, half to even)
# q = clip(2·⌊w/(2s)⌋ + 1, −Q, Q)         (mid-rise, 1 and 2 bits)     straight      ∂ŵ/∂w = 1 where |w| ≤ Q·s, else 0
# step          ∂ŵ/∂λ = ŵ − w where |w| ≤ Q·s, else ŵ
#
# 1 bit: s = mean|w| is not learned, and the gradient passes where |w| ≤ BINARY_CLIP·s (M. Rastegari et al., "XNOR-Net",
# ECCV 2016, arXiv 1603.05279, with the clip of I. Hubara et al., "Binarized Neural Networks", NeurIPS 2016, in units of
# the channel's own scale).
#
# Nested codes, 1 to 6 and 8 bits: `protocol.model.weights`. With λ = log s of the 8-bit code, ρ = log r of the width,
# and q the odd code of the leading bits:
#
#     forward       ŵ = r·s·2^(6−b)·q        at 8 bits ŵ = s·q, as above     straight      ∂ŵ/∂w = r where |w| ≤ 64·s,
# else 0     step          ∂ŵ/∂λ = ŵ − r·w where |w| ≤ 64·s, else ŵ     scale         ∂ŵ/∂ρ = ŵ
#
# The gradients of λ and ρ are scaled by 1/√(N·Q), with N weights per channel and Q the width's largest code.
#
# Only the latents are saved, which the optimizer keeps anyway. Codes are recomputed in the backward pass.
#
# Weight standardization: S. Qiao et al., arXiv 1903.10520. With the filter w of one output channel, c = w − mean(w) and
# n = √(Σc² + ε):
#
#     forward       y = c/n                                         `protocol.model.weights.standardized`, sums in
# float64     gradient      ∂L/∂w = (g − mean(g) − y·Σ(g·y))/n              g = ∂L/∂y; mean(y) is 0


def quantize_weight(weight_OX: Tensor, log_step_O: Tensor | None, bits: int) -> Tensor:
    """Weights on the width's own grid, as float32 multiples of the step.

    Args:
        weight_OX: the latents, float32[O, …].
        log_step_O: float32[O], or None at one bit.
        bits: 1 to 8 or 16. Wider weights are returned unchanged.
    """
    if bits > 16:
        return weight_OX
    return _Weight.apply(weight_OX, log_step_O, None, Grid.own(bits), bits)  # type: ignore[no-untyped-call]


def nested_weight(weight_OX: Tensor, log_step_O: Tensor, log_scale_O: Tensor | None, bits: int) -> Tensor:
    """Weights on the grid of the leading bits of their 8-bit codes.

    Args:
        weight_OX: the latents, float32[O, …].
        log_step_O: the log step of the 8-bit code, float32[O].
        log_scale_O: the log scale of this width, float32[O], or None at 8 bits.
        bits: 1 to 6 or 8.

    Raises:
        Unsupported: nested codes have no such width.
    """
    require_nested(bits)
    return _Weight.apply(weight_OX, log_step_O, log_scale_O, Grid.nested(bits), bits)  # type: ignore[no-untyped-call]


def unit_of(weight_OX: Tensor, log_step_O: Tensor | None, log_scale_O: Tensor | None, bits: int) -> Tensor:
    """Return the real value of one weight code, float32[O]. `log_scale_O` is only given for nested codes."""
    step_O = binary_step(weight_OX) if log_step_O is None else step_of(log_step_O)
    return step_O if log_scale_O is None else step_of(log_scale_O) * step_O * Grid.nested(bits).unit


class _Weight(Function):
    """Quantizes to any grid. One-bit grids learn no step, and only nested codes below 8 bits have a scale."""

    @staticmethod
    def forward(
        ctx: Any, weight_OX: Tensor, log_step_O: Tensor | None, log_scale_O: Tensor | None, grid: Grid, bits: int
    ) -> Tensor:
        weight_OX = dense(weight_OX)
        step_O = binary_step(weight_OX) if log_step_O is None else step_of(log_step_O)
        scale_O = None if log_scale_O is None else step_of(log_scale_O)
        quantized_OX = torch.empty_like(weight_OX)
        unit_O = step_O if scale_O is None else scale_O * step_O * grid.unit
        _quantize_rows(weight_OX, quantized_OX, step_O, unit_O, grid)
        ctx.save_for_backward(weight_OX, step_O, scale_O)
        ctx.grid = grid
        ctx.bits = bits
        ctx.learned = log_step_O is not None
        return quantized_OX

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient_OX: Tensor) -> tuple[Tensor, Tensor | None, Tensor | None, None, None]:
        weight_OX, step_O, scale_O = ctx.saved_tensors
        grid: Grid = ctx.grid
        gradient_OX = aligned(gradient_OX, weight_OX)
        passed_OX = torch.empty_like(weight_OX)
        along_code_O, along_position_O = _pass_rows(weight_OX, gradient_OX, passed_OX, step_O, grid)
        if not ctx.learned:
            return passed_OX, None, None, None, None
        damping = 1.0 / sqrt(weight_OX[0].numel() * max_code(ctx.bits))
        if scale_O is None:
            return passed_OX, (along_code_O - along_position_O).mul_(step_O * damping), None, None, None
        worth_O = scale_O * step_O * damping
        along_scale_O = along_code_O * worth_O * grid.unit
        passed_OX.mul_(scale_O.view(-1, *(1,) * (weight_OX.dim() - 1)))
        return passed_OX, along_scale_O - along_position_O * worth_O, along_scale_O, None, None


def binary_step(weight_OX: Tensor) -> Tensor:
    """`protocol.model.precision.binary_step`, float32[O]: the mean magnitude in float64, then float32."""
    sum_O = torch.linalg.vector_norm(rows(dense(weight_OX)), ord=1, dim=1, dtype=torch.float64)
    return (sum_O / weight_OX[0].numel()).float().clamp_(min=float(MIN_STEP))


def standardized(weight_OX: Tensor) -> Tensor:
    """Standardize each filter of float32[O, …] to mean 0 and Euclidean norm 1."""
    axes = tuple(range(1, weight_OX.dim()))
    centred_OX = weight_OX.double() - weight_OX.double().mean(axes, keepdim=True)
    return (centred_OX / (centred_OX.square().sum(axes, keepdim=True) + STANDARD_EPSILON).sqrt()).to(weight_OX.dtype)
