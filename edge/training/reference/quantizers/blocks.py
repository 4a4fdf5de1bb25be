"""Views of tensors in memory order."""

import torch
from torch import Tensor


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
