"""Views of tensors in memory order. The functions for blocks are kept for programs of earlier versions."""

from collections.abc import Iterator
from typing import Final

import torch
from torch import Tensor

BLOCK: Final = 1 << 16
"""Values per block. A handful of float32 buffers of this size fit the 256 kB L2 cache of small cores."""


def block_size(values: Tensor) -> int:
    """Return the block size. Accelerators use the whole tensor, because launches cost more than memory traffic."""
    return BLOCK if values.device.type == "cpu" else max(values.numel(), 1)


def rows_at_once(weight_OX: Tensor) -> int:
    """How many output channels make up a block."""
    return max(1, block_size(weight_OX) * len(weight_OX) // max(weight_OX.numel(), 1))


def dense(x: Tensor) -> Tensor:
    """Return `x` if it has no gaps in memory, whatever its layout, or else a contiguous copy."""
    return x if torch.empty_like(x).stride() == x.stride() else x.contiguous()


def aligned(x: Tensor, like: Tensor) -> Tensor:
    """The same values in the layout of `like`."""
    return x if x.stride() == like.stride() else torch.empty_like(like, dtype=x.dtype).copy_(x)


def blocks(count: int, *tensors: Tensor) -> Iterator[tuple[Tensor, ...]]:
    """Split the tensors along their first axis into blocks of `count`, and zip the blocks."""
    if len(tensors[0]) <= count:
        return iter([tensors])  # splitting costs small networks as much as their arithmetic
    return zip(*(torch.split(x, count) for x in tensors), strict=True)


def flat(x: Tensor) -> Tensor:
    """Return a flat view of a dense tensor, in memory order."""
    return x.as_strided((x.numel(),), (1,))


def rows(x_OX: Tensor) -> Tensor:
    """Return an [O, X] view of a dense tensor, with each output channel in memory order."""
    size = x_OX[0].numel()
    return x_OX.as_strided((len(x_OX), size), (size, 1))


def step_of(log_step: Tensor) -> Tensor:
    """Compute the step in float64 and round it, because libraries differ in the last bit of a float32 exponential."""
    return log_step.double().exp().float()


def total(parts: list[Tensor]) -> Tensor:
    """Sum of the blocks' float32 sums, in float64."""
    return torch.stack(parts).sum(dtype=torch.float64)
