"""A PyTorch convolution whose gradients come from the engine's kernels, which take less than half of the time."""

from functools import cache
from typing import Any, Final

import torch
from torch import Tensor
from torch.autograd import Function
from torch.nn import functional

from edge.training.engine import _kernels
from edge.training.engine.model import PANEL
from edge.training.engine.workspace import Values, room_for

_room: Final = cache(room_for)


def conv2d(x: Tensor, weight_OIKK: Tensor, bias_O: Tensor | None, stride: int, padding: int, groups: int) -> Tensor:
    """`torch.nn.functional.conv2d` for float32 on the CPU. Narrow and grouped layers are faster in PyTorch."""
    if groups > 1 or len(weight_OIKK) < PANEL:
        return functional.conv2d(x, weight_OIKK, bias_O, stride, padding, groups=groups)
    y: Tensor = _Convolution.apply(x, weight_OIKK, bias_O, stride, padding)  # type: ignore[no-untyped-call]
    return y


class _Convolution(Function):
    @staticmethod
    def forward(ctx: Any, x: Tensor, weight_OIKK: Tensor, bias_O: Tensor | None, stride: int, padding: int) -> Tensor:
        ctx.save_for_backward(x, weight_OIKK)
        (pictures, channels, height, width), (outputs, _, rows, columns) = x.shape, weight_OIKK.shape
        ctx.window = (pictures, height, width, channels, outputs, rows, columns, stride, padding, False)
        return functional.conv2d(x, weight_OIKK, bias_O, stride, padding)

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor | None, ...]:
        x, weight_OIKK = ctx.saved_tensors
        room, gradient_NHWC, x_NHWC = _room(torch.get_num_threads()), _channels_last(gradient), _channels_last(x)
        weight_OKKI, along_x, along_weight = _channels_last(weight_OIKK), None, None
        outputs, weight_OX = len(weight_OKKI), weight_OKKI.flatten(1)
        if outputs % PANEL:
            weight_OX = functional.pad(weight_OX, (0, 0, 0, -outputs % PANEL))
        panels_PXL = weight_OX.reshape(-1, PANEL, weight_OX.shape[1]).mT.clone(memory_format=torch.contiguous_format)
        if ctx.needs_input_grad[0]:
            along_x = torch.empty(x_NHWC.shape)
            _kernels.input_gradient(room, ctx.window, gradient_NHWC.numpy(), panels_PXL.numpy(), along_x.numpy())
            along_x = along_x.permute(0, 3, 1, 2)
        if ctx.needs_input_grad[1]:
            values = Values(x_NHWC.numpy())
            _kernels.weight_gradient(room, ctx.window, values, gradient_NHWC.numpy(), panels_PXL.numpy())
            along_weight = panels_PXL.mT.flatten(0, 1)[:outputs].reshape(weight_OKKI.shape).permute(0, 3, 1, 2)
        along_bias = gradient.sum((0, 2, 3)) if ctx.needs_input_grad[2] else None
        return along_x, along_weight, along_bias, None, None


def _channels_last(x: Tensor) -> Tensor:
    return x.detach().permute(0, 2, 3, 1).contiguous()
