"""Keeps the quantized modules of `to_torch()` out of half precision.

Their integer sums overflow float16. Even with the rounding done in float32, 16-bit weights and activations land on
other levels, which changes the class of one picture in a hundred at eight bits, and of one in ten at one bit.
"""

from contextlib import AbstractContextManager, nullcontext
from typing import Final

import torch

HALF_TYPES: Final = (torch.float16, torch.bfloat16)
_AUTOCAST_DEVICES: Final = ("cpu", "cuda", "mps", "xpu")
"""PyTorch raises an error when asked about others, such as `meta`."""


def reject_half(dtype: torch.dtype) -> None:
    if dtype in HALF_TYPES:
        raise TypeError(
            f"a quantized module cannot compute in {dtype}, where rounding changes its classes: expected float32."
            " For half precision, convert a model that was exported at fp32"
        )


def without_autocast(device: torch.device) -> AbstractContextManager[object]:
    """Adds nothing to an exported graph unless autocast is on."""
    if device.type in _AUTOCAST_DEVICES and torch.is_autocast_enabled(device.type):
        return torch.autocast(device.type, enabled=False)
    return nullcontext()
