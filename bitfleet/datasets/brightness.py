"""Reduces pictures with more than eight bits to eight. Pillow would clip their values at 255.

Cameras and scanners store 8, 10, 12 or 14 bits in 16-bit files, and the file does not say which. A dark picture cannot
tell either, so a model records the `Levels` of its whole source. Without them, each picture is scaled by its own range.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from math import ceil, log2
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt
from PIL import Image

from bitfleet.protocol.model.architecture import Levels
from bitfleet.protocol.model.precision import UInt8

Values = npt.NDArray[np.float64]
DeepPicture = Image.Image | npt.NDArray[Any]
"""A picture for which `is_deep` holds, or numbers [H, W] or [H, W, C]."""

_DEPTHS: Final = (8, 10, 12, 14, 16)
"""Bit depths commonly stored in wider files."""
_SIXTEEN_BITS: Final = 0xFFFF
_REPEATED: Final = 0x101
"""Programs widen 8 bits to 16 by repeating the byte, which makes every value a multiple of this."""
_STRIP_PIXELS: Final = 1 << 18
"""Pixels converted at a time, because the intermediate values need eight times the memory of the result."""


def is_deep(picture: Image.Image) -> bool:
    """Whether Pillow holds more than eight bits of a picture, which it does only for grey ones."""
    return picture.mode.startswith(("I", "F"))


def to_eight_bits(picture: Image.Image, levels: Levels | None = None) -> Image.Image:
    """Scale an integer or floating-point greyscale picture to 8 bits. Other pictures are returned unchanged."""
    return Image.fromarray(eight_bit_pixels(picture, levels)) if is_deep(picture) else picture


def eight_bit_pixels(picture: DeepPicture, levels: Levels | None) -> UInt8:
    """Scale all channels alike. Values beyond the levels become black or white."""
    own = _Range.of(picture)
    return np.concatenate([own.scaled(values, levels).astype(np.uint8) for values in _strips(picture)])


def levels_for(picture: DeepPicture) -> Levels | None:
    """Return the narrowest usual levels that hold a picture's values. None if it is a widened 8-bit picture.

    They are powers of two, so that a source's levels rarely change when it gains a picture.
    """
    own = _Range.of(picture)
    if own.is_widened or own.low == own.high:
        return None
    if own.low < 0:
        return Levels(-_power_of_two(-own.low), _power_of_two(own.high) if own.high else 0.0)
    if own.is_float or own.high > _SIXTEEN_BITS:
        return Levels(0.0, _power_of_two(max(own.high, 1)))
    return Levels(0.0, _white_of_depth(own.high))


@dataclass(frozen=True)
class _Range:
    """The range of a picture's values, which includes 0."""

    low: float
    high: float
    is_float: bool
    is_widened: bool

    @classmethod
    def of(cls, picture: DeepPicture) -> Self:
        low = 0.0
        high = 0.0
        is_repeated = True
        for values in _strips(picture):
            low = min(low, values.min())
            high = max(high, values.max())
            is_repeated = is_repeated and not (values % _REPEATED).any()
        is_float = picture.mode == "F" if isinstance(picture, Image.Image) else picture.dtype.kind == "f"
        return cls(low, high, is_float, is_widened=is_repeated and low == 0 < high <= _SIXTEEN_BITS)

    def scaled(self, values: Values, levels: Levels | None) -> Values:
        """The rules without `levels` decide the answers of stored models, so they must not change."""
        if self.is_widened:
            return values // _REPEATED
        if levels:
            return ((values - levels.black) * 256 / (levels.white - levels.black)).clip(0, 255)
        if self.low < 0:  # heights and temperatures: the lowest is black
            return np.rint((values - self.low) * (255 / (self.high - self.low)))
        if self.is_float and self.high <= 1:
            return np.rint(values * 255)
        return values * 256 // _white_of_depth(self.high)


def _white_of_depth(high: float) -> float:
    return next((2.0**bits for bits in _DEPTHS if high < 2**bits), high + 1)


def _power_of_two(least: float) -> float:
    return 2.0 ** ceil(log2(least))


def _strips(picture: DeepPicture) -> Iterator[Values]:
    """Yield a few rows at a time, with non-finite values set to 0."""
    width, height = picture.size if isinstance(picture, Image.Image) else picture.shape[1::-1]
    rows = max(1, _STRIP_PIXELS // width)
    for top in range(0, height, rows):
        bottom = min(top + rows, height)
        strip = picture.crop((0, top, width, bottom)) if isinstance(picture, Image.Image) else picture[top:bottom]
        yield np.nan_to_num(np.asarray(strip).astype(np.float64), posinf=0, neginf=0)
