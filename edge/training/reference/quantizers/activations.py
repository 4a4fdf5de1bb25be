"""Quantizes activations with a learned step, plus a learned offset if they are signed and narrow.

S. K. Esser, J. L. McKinstry, D. Bablani, R. Appuswamy, D. S. Modha, "Learned Step Size Quantization", ICLR 2020,
arXiv 1902.08153. Y. Bhalgat et al., "LSQ+", CVPR Workshops 2020, arXiv 2004.09576. With λ = log s and codes in [L, H]:

    forward       v̂ = s·clip(⌊v/s⌉, L, H)                                half to even
    straight      ∂v̂/∂v = 1 where L ≤ v/s ≤ H, else 0
    step          ∂v̂/∂λ = v̂ − v where L ≤ v/s ≤ H, else v̂

With an offset β (LSQ+) the range is [−z, P − z], P = 2^b − 1, and moves with the zero point z = clip(⌊−β/s⌉, 0, P),
rounded so that what is trained is an integer grid, as exported:

    step          ∂v̂/∂λ = v̂ − v inside, s·P above, 0 below              (v̂ = s·code + β, code in [0, P])
    offset        ∂v̂/∂β = 0 inside, 1 outside

The gradients of λ and β are scaled by 1/√(N·H), or 1/√(N·P) with an offset. N is the number of values per picture.

The backward pass needs only one byte per value (`twin`). Normalisation and the next convolution already save their own
inputs, and saving the fp32 values between them would add another 50 %.

Signed activations of one bit are ±step around a learned threshold per channel: Z. Liu et al., "Bi-Real Net", ECCV 2018,
arXiv 1808.00278 (the gradient); "ReActNet", ECCV 2020, arXiv 2003.03488 (the threshold). With u = (v − t)/s and λ = log
s:

    forward       v̂ = s where v ≥ t, else −s
    straight      ∂v̂/∂v = 2 − 2|u| where |u| < 1, else 0         a triangle of area 2s, the height of the jump
    threshold     ∂v̂/∂t = −∂v̂/∂v, summed over a channel
    step          ∂v̂/∂λ = v̂

The gradients of λ and t are scaled by 1/√N, where N is the number of values per picture that share them. The step also
sets the triangle's width, but its gradient comes only from the levels, which do not depend on that width.
"""

from math import sqrt
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Function
from torch.autograd.function import once_differentiable

from bitfleet.edge.training.reference.quantizers import twin
from bitfleet.edge.training.reference.quantizers.blocks import aligned, dense, step_of
from bitfleet.protocol.model.architecture import Layer
from bitfleet.protocol.model.precision import activation_range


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


def quantize_relu6(values_NX: Tensor, log_step: Tensor, bits: int, layer: Layer) -> Tensor:
    """Like `quantize_activation` for unsigned codes, which end at the layer's ceiling."""
    low, high = activation_range(bits, signed=False)
    step = float(step_of(log_step.detach()))
    return _quantize(values_NX, log_step, None, low, layer.highest_code(step, high) if step else high)


def quantize_with_offset(values_NX: Tensor, log_step: Tensor, offset: Tensor, bits: int) -> Tensor:
    """Quantize signed activations to 2^bits multiples of the step, positioned by the offset.

    Args:
        values_NX: float32[N, …], one row per picture.
        log_step: the group's log step, float32[1].
        offset: float32[1], the lowest level before rounding to a multiple of the step.
        bits: 2 to 4.
    """
    top = (1 << bits) - 1
    zero = int((-offset.detach() / step_of(log_step.detach())).round().clamp(0, top))
    return _quantize(values_NX, log_step, offset, -zero, top - zero)


def _quantize(values_NX: Tensor, log_step: Tensor, offset: Tensor | None, low: int, high: int) -> Tensor:
    if torch.is_grad_enabled():
        return _Activation.apply(values_NX, log_step, offset, low, high)  # type: ignore[no-untyped-call]
    step = step_of(log_step)
    return (values_NX / step).round_().clamp_(low, high).mul_(step)


class _Activation(Function):
    """Quantizes to any width, with one learned step per scale group."""

    @staticmethod
    def forward(ctx: Any, values_NX: Tensor, log_step: Tensor, offset: Tensor | None, low: int, high: int) -> Tensor:
        values = dense(values_NX)
        step = step_of(log_step)
        quantized = torch.empty_like(values)
        trace = torch.empty_like(values, dtype=torch.int8)
        twin.quantize_values(values, quantized, trace, step, low, high)
        ctx.save_for_backward(trace, step)
        ctx.low = low
        ctx.high = high
        ctx.with_offset = offset is not None
        return quantized

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, Tensor, Tensor | None, None, None]:
        trace, step = ctx.saved_tensors
        low = ctx.low
        high = ctx.high
        passed = torch.empty_like(trace, dtype=gradient.dtype)
        gradient = aligned(gradient, trace)
        rounding, ends, clipped = twin.pass_values(gradient, trace, passed)
        above = (clipped + ends) / 2
        below = (clipped - ends) / 2
        if ctx.with_offset:
            low, high = 0, high - low
        scale = 1.0 / sqrt(trace[0].numel() * max(high, 1))
        along_step = (step * (above * high + below * low - rounding) * scale).float()
        along_offset = (step.new_ones(1) * clipped * scale).float() if ctx.with_offset else None
        return passed, along_step, along_offset, None, None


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
