"""The layers of `to_torch()` that PyTorch lacks. They consist of its ordinary operators, so exporters can follow them.

Shapes: N pictures, C channels, H rows, W columns, P pixels, G cells of the grid.
"""

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor, nn

from bitfleet.edge.training.hyperparameters import ROOT_EPSILON
from bitfleet.edge.training.reference.float32 import reject_half
from bitfleet.export.arithmetic import Coding
from bitfleet.export.graph import Prelu
from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.model.feature_layers import cell_weights


def tensor_of(values: npt.ArrayLike) -> Tensor:
    """Copy values to a contiguous float32 tensor."""
    return torch.from_numpy(np.array(values, np.float32, order="C"))


def _rounded(x: Tensor) -> Tensor:
    """Round half to even. The gradient passes straight through."""
    return x + (x.round() - x).detach()


class Quantize(nn.Module):
    """Rounds activations to the multiples of a step that the file can store."""

    step: Tensor

    def __init__(self, coding: Coding) -> None:
        super().__init__()
        self.register_buffer("step", tensor_of(coding.step))
        self.low = float(coding.low - coding.zero)
        self.high = float(coding.high - coding.zero)

    def forward(self, x: Tensor) -> Tensor:
        reject_half(self.step.dtype)
        return _rounded(self._in_steps(x).clamp(self.low, self.high)) * self.step

    def _in_steps(self, x: Tensor) -> Tensor:
        return x / self.step

    def extra_repr(self) -> str:
        return f"{self.low:.0f} to {self.high:.0f}"


class QuantizeSums(Quantize):
    """First recovers the file's integer sums, which are multiples of `unit`, and scales them as the file does.

    Otherwise a sum of floats now and then lands on the next level. Later layers spread that, until it changes the class
    of about one picture in a hundred.
    """

    unit: Tensor
    multiplier: Tensor

    def __init__(self, coding: Coding, unit: npt.ArrayLike, multiplier: npt.ArrayLike) -> None:
        super().__init__(coding)
        self.register_buffer("unit", tensor_of(unit))
        self.register_buffer("multiplier", tensor_of(multiplier))

    def _in_steps(self, x: Tensor) -> Tensor:
        return _rounded(x / self.unit) * self.multiplier


class Add(nn.Module):
    """The sum at the end of a residual block."""

    def forward(self, branch: Tensor, shortcut: Tensor) -> Tensor:
        return branch + shortcut


class ShiftedPReLU(nn.PReLU):
    """A PReLU with a learned shift of each channel before and after it."""

    def __init__(self, prelu: Prelu) -> None:
        super().__init__(len(prelu.slope_C))
        self.weight = nn.Parameter(tensor_of(prelu.slope_C))
        self.shift_in = nn.Parameter(tensor_of(prelu.shift_in_C))
        self.shift_out = nn.Parameter(tensor_of(prelu.shift_out_C))

    def forward(self, input: Tensor) -> Tensor:  # noqa: A002 (PyTorch's name)
        return super().forward(input - self.shift_in.view(-1, 1, 1)) + self.shift_out.view(-1, 1, 1)


class RootsAndLayout(nn.Module):
    """The pooling of a `FEATURES` layer. ONNX has no adaptive pooling, so a matrix averages the grid's cells."""

    cells_PG: Tensor

    def __init__(self, layout_shape: Shape) -> None:
        super().__init__()
        self.mean = nn.AdaptiveAvgPool2d(1)
        self.register_buffer("cells_PG", tensor_of(cell_weights(layout_shape)), persistent=False)

    def forward(self, last_NCHW: Tensor, layout_NCHW: Tensor) -> Tensor:
        means_NC = self.mean(last_NCHW).flatten(1)
        smooth_NC = (means_NC + ROOT_EPSILON).sqrt()  # its gradient is finite at 0
        roots_NC = smooth_NC + (means_NC.sqrt() - smooth_NC).detach()
        grid_NCG = layout_NCHW.flatten(2) @ self.cells_PG
        return torch.cat([roots_NC, grid_NCG.flatten(1)], dim=1)
