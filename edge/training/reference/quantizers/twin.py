"""The quantizers' inner loops. All tensors are dense with the same layout, and outputs are passed as arguments.

The backward pass needs one byte per activation, its *trace*. This holds the rounding error in 1/252 of a step, or marks
the value as clipped at the top or bottom.
"""

from typing import Final

import torch
from torch import Tensor

from bitfleet.edge.training.grids import Grid
from bitfleet.edge.training.reference.quantizers.blocks import rows

CLIPPED: Final = 127
"""The trace of a value above the range. A value below the range has the negative."""
FINENESS: Final = 253.9
"""Trace units per step, chosen so that the largest rounding error, half a step, stays below `CLIPPED`."""
KEPT: Final = 252.0
"""The average trace units per step after truncation to integers."""


def quantize_values(values: Tensor, levels: Tensor, trace: Tensor, step: Tensor, low: int, high: int, /) -> None:
    """Set each level to the step times the value's code in [low, high], and its trace."""
    position = values / step
    within = position.clamp(low, high)
    codes = within.round()
    trace.copy_(((position - within).sign() * CLIPPED).add(within - codes, alpha=FINENESS))
    torch.mul(codes, step, out=levels)


def pass_values(gradient: Tensor, trace: Tensor, passed: Tensor, /) -> tuple[Tensor, Tensor, Tensor]:
    """Pass the gradient inside the range. Return Σ gradient·(v/s − code) inside, above minus below, and Σ outside."""
    torch.where(trace.abs() < CLIPPED, gradient, gradient.new_zeros(()), out=passed)
    outside = gradient - passed
    rounding, ends, clipped = (each.sum(dtype=torch.float64) for each in (passed * trace, outside * trace, outside))
    return rounding / KEPT, ends / CLIPPED, clipped


def quantize_rows(weight_OX: Tensor, levels_OX: Tensor, step_O: Tensor, unit_O: Tensor, grid: Grid, /) -> None:
    """Set levels to the code of w/s times the row's unit."""
    torch.mul(grid.encode_(rows(weight_OX) / step_O[:, None]), unit_O[:, None], out=rows(levels_OX))


def pass_rows(
    weight_OX: Tensor, gradient_OX: Tensor, passed_OX: Tensor, step_O: Tensor, grid: Grid, /
) -> tuple[Tensor, Tensor]:
    """Pass the gradient within the grid's reach. Return Σ gradient·code and Σ passed·(w/s) for each row."""
    position_OX = rows(weight_OX) / step_O[:, None]
    slope_OX = rows(gradient_OX)
    kept_OX = rows(passed_OX)
    torch.where(position_OX.abs() <= grid.reach, slope_OX, slope_OX.new_zeros(()), out=kept_OX)
    along_position_O = (kept_OX * position_OX).sum(dim=1)
    return (grid.encode_(position_OX) * slope_OX).sum(dim=1), along_position_O
