"""The fast way from a picture to a network's input, for inferences.

It averages blocks of pixels before the bicubic filter, and converts and turns only the small result. That differs
slightly from the result of `datasets.fit`, whose exact pixels stored features and sums depend on.

The kernel in `_shrink.c` is within two levels of the plain version here, which uses NumPy and Pillow.
"""

import os
from contextlib import suppress
from functools import cache
from importlib import import_module
from math import ceil
from types import ModuleType
from typing import Final

import numpy as np
import PIL
from PIL import Image

from bitfleet.datasets.fit import Box, Colours, Size, crop_box, fit_picture, turned_size
from bitfleet.protocol.model.architecture import InputShape, Shape, crop_of
from bitfleet.protocol.model.precision import UInt8

BOX_GAP: Final = 1.5
"""Box filters, which include a JPEG's reduced decoding, leave at least this many times the final size.

The bicubic filter then removes much of their aliasing. With 1, the pixels are about twice as far from the exact ones.
"""
_MOST_ROWS: Final = 256
"""The sum of this many rows fits into 16 bits."""
_AVERAGED_MODES: Final = frozenset({"L", "RGB", "RGBA", "CMYK"})
"""Others, such as palettes and 16 bits, must be converted first."""
_KERNEL_CHANNELS: Final = {"L": 1, "RGB": 3}
_MOST_COPIED_PIXELS: Final = 2_000_000
"""The kernel needs a copy of an image, which briefly takes eight bytes for each pixel. Larger ones stay in Pillow."""
_MAY_FILTER_HEIGHT_FIRST: Final = int(PIL.__version__.partition(".")[0]) >= 13
"""Pillow rounds between the two directions, so their order shows in the pixels."""


def least_size_for(input_shape: Shape) -> Size:
    """Return the size that a decoder may reduce a picture to. It is square, since the picture may be turned later."""
    side = ceil(BOX_GAP * max(input_shape[1:]) * 100 / (crop_of(input_shape) or 100))
    return side, side


def shrink(picture: Image.Image, size: Size, box: Box) -> Image.Image:
    """Resize a part of a picture, without touching the rest."""
    if picture.mode == "RGBA":  # Pillow would skip the box filter
        return shrink(picture.convert("RGBa"), size, box).convert("RGBA")
    return picture.resize(size, Image.Resampling.BICUBIC, box, reducing_gap=BOX_GAP)


def fit_fast(
    picture: Image.Image,
    input_shape: Shape,
    colours: Colours | None = None,
    *,
    turn: Image.Transpose | None = None,
    extent: tuple[float, float] | None = None,
) -> UInt8:
    """Like `fit_picture`. `turn` makes the picture upright, and `extent` is the result of `draft`."""
    channels, height, width = input_shape
    width, height = turned_size((width, height), turn)
    is_larger = picture.width > width or picture.height > height
    if is_larger and picture.mode in _AVERAGED_MODES and "transparency" not in picture.info:
        box = crop_box(extent or picture.size, InputShape((channels, height, width), crop_of(input_shape)))
        factor, box = _row_reduction(box, height)
        picture = picture.reduce((1, factor)) if factor > 1 else picture
        shrunk_CHW = _shrink_image_in_kernel(picture, (width, height), box)
        if shrunk_CHW is None:
            picture = shrink(picture, (width, height), box)
        elif turn is None and len(shrunk_CHW) == channels == 3:  # `colours` has nothing to count
            return shrunk_CHW
        else:
            picture = _image_of_planes(shrunk_CHW)
    return fit_picture(picture if turn is None else picture.transpose(turn), input_shape, colours)


def without_padding(pixels: UInt8) -> UInt8:
    """A fourth channel is alpha, unless it is 0 everywhere: that is the padding of formats such as XBGR8888."""
    is_padded = pixels.shape[2:] == (4,) and _is_blank(pixels[:, :, 3])
    return pixels[:, :, :3] if is_padded else pixels


def fit_pixels_fast(pixels: UInt8, input_shape: Shape) -> UInt8:
    """Equals `fit_fast`, for uint8[H, W] or [H, W, C], but saves all or most of the copy into Pillow."""
    pixels = without_padding(pixels)
    channels, height, width = input_shape
    is_larger = pixels.shape[0] > height or pixels.shape[1] > width
    has_alpha = pixels.shape[2:] == (4,)
    if has_alpha or not is_larger:
        return fit_fast(_image_of(pixels), input_shape)
    factor, box = _row_reduction(crop_box((pixels.shape[1], pixels.shape[0]), input_shape), height)
    shrunk_CHW = _shrink_in_kernel(np.atleast_3d(pixels), (width, height), box, factor)
    if shrunk_CHW is None:
        picture = _image_of(_averaged_rows(pixels, factor) if factor > 1 else pixels)
        return fit_picture(shrink(picture, (width, height), box), input_shape)
    if len(shrunk_CHW) == channels:
        return shrunk_CHW
    return fit_picture(_image_of_planes(shrunk_CHW), input_shape)


@cache
def _kernel() -> ModuleType | None:
    if os.environ.get("BITFLEET_KERNEL") != "plain":
        with suppress(ImportError):  # there was no C compiler at installation
            return import_module("bitfleet.datasets._shrink")
    return None


def _shrink_in_kernel(pixels_HWC: UInt8, size: Size, box: Box, row_factor: int = 1) -> UInt8 | None:
    """Equals `shrink` after `_averaged_rows`, as uint8[C, H, W]. None if the kernel is missing or does not suit."""
    kernel = _kernel()
    width, height = size
    left, top, right, bottom = box
    if kernel is None or (bottom - top) / height / BOX_GAP >= 2:  # Pillow would average more rows
        return None
    factors = max(1, int((right - left) / width / BOX_GAP)), row_factor
    shrunk_CHW = np.empty((pixels_HWC.shape[2], height, width), np.uint8)
    return shrunk_CHW if kernel.shrink(pixels_HWC, shrunk_CHW, factors, box, _MAY_FILTER_HEIGHT_FIRST) else None


def _shrink_image_in_kernel(picture: Image.Image, size: Size, box: Box) -> UInt8 | None:
    if (
        _kernel() is None
        or picture.mode not in _KERNEL_CHANNELS
        or picture.width * picture.height > _MOST_COPIED_PIXELS
    ):
        return None
    stored = picture.tobytes("raw", "RGBX" if picture.mode == "RGB" else "L")  # as Pillow holds them
    pixels_HWC = np.frombuffer(stored, np.uint8).reshape(picture.height, picture.width, -1)
    return _shrink_in_kernel(pixels_HWC[:, :, : _KERNEL_CHANNELS[picture.mode]], size, box)


def _is_blank(plane_HW: UInt8) -> bool:
    """The middle row usually decides, and saves reading the rest."""
    return not plane_HW[len(plane_HW) // 2].any() and not plane_HW.any()


def _row_reduction(box: Box, height: int) -> tuple[int, Box]:
    """Return how many rows to average first, and the box after that. Pillow rounds exactly only for powers of two."""
    left, top, right, bottom = box
    most = min(max(1, int((bottom - top) / height / BOX_GAP)), _MOST_ROWS)
    factor = 1 << (most.bit_length() - 1)
    return factor, (left, top / factor, right, bottom / factor)


def _averaged_rows(pixels: UInt8, factor: int) -> UInt8:
    """Replace each `factor` rows, and any that remain, by their mean."""
    if pixels.strides[-1] < 0:  # as in `frame[:, :, ::-1]`, which NumPy would add up three bytes at a time
        return _averaged_rows(pixels[..., ::-1], factor)[..., ::-1]
    whole = len(pixels) // factor * factor
    sums = pixels[:whole].reshape(-1, factor, *pixels.shape[1:]).sum(axis=1, dtype=np.uint16)
    sums += factor // 2
    sums //= factor
    means = sums.astype(np.uint8)
    if whole == len(pixels):
        return means
    return np.concatenate([means, _image_of(pixels[whole:]).reduce((1, factor))])


def _image_of(pixels: UInt8) -> Image.Image:
    if pixels.ndim == 2 or pixels.strides[2] == 1:
        return Image.fromarray(np.ascontiguousarray(pixels))
    planes = [_image_of(plane) for plane in pixels.transpose(2, 0, 1)]  # several times as fast as one strided copy
    return Image.merge("RGBA"[: len(planes)], planes)


def _image_of_planes(pixels_CHW: UInt8) -> Image.Image:
    return _image_of(pixels_CHW[0] if len(pixels_CHW) == 1 else pixels_CHW.transpose(1, 2, 0))
