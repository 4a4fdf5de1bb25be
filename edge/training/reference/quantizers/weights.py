"""Quantizes weights symmetrically per output channel, on each width's own grid or as leading bits of an 8-bit code.

Own grids, 2 to 8 and 16 bits: S. K. Esser et al., "Learned Step Size Quantization", ICLR 2020, arXiv 1902.08153. With
λ = log s, q the integer code of w and Q the largest:

    forward       ŵ = s·q        q = clip(⌊w/s⌉, −Q, Q)                  (mid-tread, half to even)
                                 q = clip(2·⌊w/(2s)⌋ + 1, −Q, Q)         (mid-rise, 1 and 2 bits)
    straight      ∂ŵ/∂w = 1 where |w| ≤ Q·s, else 0
    step          ∂ŵ/∂λ = ŵ − w where |w| ≤ Q·s, else ŵ

1 bit: s = mean|w| is not learned, and the gradient passes where |w| ≤ BINARY_CLIP·s (M. Rastegari et al., "XNOR-Net",
ECCV 2016, arXiv 1603.05279, with the clip of I. Hubara et al., "Binarized Neural Networks", NeurIPS 2016, in units of
the channel's own scale).

Nested codes, 1 to 6 and 8 bits: `protocol.model.weights`. With λ = log s of the 8-bit code, ρ = log r of the width, and
q the odd code of the leading bits:

    forward       ŵ = r·s·2^(6−b)·q        at 8 bits ŵ = s·q, as above
    straight      ∂ŵ/∂w = r where |w| ≤ 64·s, else 0
    step          ∂ŵ/∂λ = ŵ − r·w where |w| ≤ 64·s, else ŵ
    scale         ∂ŵ/∂ρ = ŵ

The gradients of λ and ρ are scaled by 1/√(N·Q), with N weights per channel and Q the width's largest code.

Only the latents are saved, which the optimizer keeps anyway. Codes are recomputed in the backward pass.

Weight standardization: S. Qiao et al., arXiv 1903.10520. With the filter w of one output channel, c = w − mean(w) and n
= √(Σc² + ε):

    forward       y = c/n                                         `protocol.model.weights.standardized`, sums in float64
    gradient      ∂L/∂w = (g − mean(g) − y·Σ(g·y))/n              g = ∂L/∂y; mean(y) is 0
"""

from math import sqrt
from typing import Any

import torch
from torch import Tensor
from torch.autograd import Function
from torch.autograd.function import once_differentiable

from bitfleet.edge.training.grids import Grid
from bitfleet.edge.training.reference.quantizers import twin
from bitfleet.edge.training.reference.quantizers.blocks import aligned, dense, rows, step_of
from bitfleet.protocol.model.precision import MIN_STEP, max_code
from bitfleet.protocol.model.weights import STANDARD_EPSILON, require_nested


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
        twin.quantize_rows(weight_OX, quantized_OX, step_O, unit_O, grid)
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
        along_code_O, along_position_O = twin.pass_rows(weight_OX, gradient_OX, passed_OX, step_O, grid)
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
