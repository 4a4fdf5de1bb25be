"""Resize a transformer's learned positions to a picture's patches, as PyTorch's bicubic interpolation does."""

from math import prod
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.model.architecture import Shape
from bitfleet.protocol.model.precision import Float32

_A: Final = -0.75
"""The free parameter of R. Keys, "Cubic Convolution Interpolation for Digital Image Processing", 1981."""


def resize_positions(positions_HWC: Float32, grid: Shape) -> Float32:
    """Return float32[patches, C], row by row."""
    rows_YH, columns_XW = map(_interpolation_matrix, positions_HWC.shape[:2], grid)
    resized_YXC = columns_XW @ np.tensordot(rows_YH, positions_HWC, 1)
    return np.asarray(resized_YXC, np.float32).reshape(prod(grid), -1)


def positions_from(resized_PC: Float32, grid: Shape, size: Shape) -> Float32:
    """Return smooth positions float32[H, W, C] of this size, from which `resize_positions` gives `resized_PC`."""
    rows_HY, columns_WX = map(_enlarging_matrix, grid, size)
    return np.asarray(columns_WX @ np.tensordot(rows_HY, resized_PC.reshape(*grid, -1), 1), np.float32)


def _enlarging_matrix(small: int, large: int) -> npt.NDArray[np.float64]:
    """Interpolate, after correcting the values for what interpolating there and back would change."""
    up_LS = _interpolation_matrix(small, large)
    return up_LS @ np.linalg.pinv(_interpolation_matrix(large, small) @ up_LS)


def _interpolation_matrix(before: int, after: int) -> npt.NDArray[np.float64]:
    centres_O1 = (np.arange(after)[:, None] + 0.5) * before / after - 0.5
    taps_O4 = np.floor(centres_O1).astype(np.int64) + np.arange(-1, 3)
    distance_O4 = np.abs(taps_O4 - centres_O1)
    near_O4 = np.polyval([_A + 2, -_A - 3, 0, 1], distance_O4)
    far_O4 = _A * np.polyval([1, -5, 8, -4], distance_O4)
    matrix_OI = np.zeros((after, before))
    places = np.arange(after)[:, None], taps_O4.clip(0, before - 1)
    np.add.at(matrix_OI, places, np.where(distance_O4 <= 1, near_O4, far_O4))
    return matrix_OI
