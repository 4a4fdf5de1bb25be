"""Converts pictures to a network's input size and channels, identically for files and arrays.

Width and height are scaled independently, unless the network specifies a crop, as pretrained networks do. Then only the
centre is used: a crop of 95 keeps 95 % of the shorter side. This is timm's `crop_pct` with `crop_mode` center.

Values with more than eight bits are scaled by the range they use, because Pillow would clip them at 255. Cameras and
scanners store 8, 10, 12 or 14 bits in 16-bit files, so the depth is inferred from the largest value.
"""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt
from PIL import Image, ImageCms

from edge.data._crop import crop_box
from edge.data.dataset import DataError, Pictures
from protocol.cli.text import plural
from protocol.model.architecture import Shape
from protocol.model.precision import Float32, UInt8

MAX_PADDING: Final = 4
"""A picture that is at most this many pixels too small, such as 28×28 for 32×32, is padded to avoid blurring."""

_MODES: Final = {1: "L", 3: "RGB"}
_MIDDLE_GREY: Final = 127.5
GREY_TINT: Final = 1.5
"""In an infrared picture, the colour channels differ by less than this on average."""
_GREY_MODES: Final = frozenset({"1", "L", "LA", "La"})
_SAMPLED: Final = (32, 32)
"""The size of the thumbnail used to check whether a picture has colour."""
_TINT: Final = 12
"""In a grey photograph saved as a colour JPEG, the channels differ by less than this, out of 255."""
Values = npt.NDArray[np.float64]

_DEPTHS: Final = (8, 10, 12, 14, 16)
"""Bit depths commonly stored in wider files."""
_SIXTEEN_BITS: Final = 0xFFFF
_REPEATED: Final = 0x101
"""Programs widen 8 bits to 16 by repeating the byte, which makes every value a multiple of this."""
_ROWS: Final = 128
"""Rows converted at a time, because the intermediate values need eight times the memory of the result."""


@dataclass
class Colours:
    """Counts colour pictures given to a greyscale network, and grey pictures given to a colour network."""

    lost: int = 0
    missing: int = 0

    def count(self, picture: Image.Image, input_shape: Shape) -> None:
        has_grey_mode = picture.mode in _GREY_MODES
        if input_shape[0] == 1:
            self.lost += not has_grey_mode and _has_colours(picture)
        else:
            self.missing += has_grey_mode

    @property
    def notes(self) -> tuple[str, ...]:
        """Warnings for the user."""
        changed = (
            (self.lost, "in colour for a network that reads grey"),
            (self.missing, "in grey for a network that reads colours"),
        )
        return tuple(f"{plural(count, 'picture')} {how}" for count, how in changed if count)


def mode_for(input_shape: Shape) -> str:
    """Return the Pillow mode for a network's input.

    Raises:
        DataError: the input is neither grey nor RGB.
    """
    if input_shape[0] not in _MODES:
        raise DataError(f"network input of {input_shape[0]} channels: pictures have 1 (grey) or 3 (RGB)")
    return _MODES[input_shape[0]]


def fit_picture(picture: Image.Image, input_shape: Shape, colours: Colours | None = None) -> npt.NDArray[np.uint8]:
    """Convert a picture to uint8[C, H, W]: pad it if it nearly fits, or else crop as specified and resize.

    Resizing is bicubic. Pillow widens the filter when shrinking, which prevents aliasing.
    """
    picture = _from_lab(picture) if picture.mode == "LAB" else to_eight_bits(picture)
    if colours is not None:
        colours.count(picture, input_shape)
    if picture.has_transparency_data:
        picture = _opaque(_resized(_in_mode(picture, "RGBA"), input_shape))
    pixels = np.asarray(_resized(_in_mode(picture, mode_for(input_shape)), input_shape))
    return _padded(pixels[None] if pixels.ndim == 2 else pixels.transpose(2, 0, 1), input_shape)


def fit_array(pictures_NCHW: Pictures, input_shape: Shape, colours: Colours | None = None) -> Pictures:
    """Apply `fit_picture` to every picture of an array, giving uint8[N, C, H, W].

    Raises:
        DataError: their channels cannot be converted.
    """
    count, channels, height, width = pictures_NCHW.shape
    if channels == input_shape[0] and _nearly_fits(input_shape, height, width):
        return _padded(pictures_NCHW, input_shape)
    if channels not in _MODES:
        raise DataError(f"pictures of shape {(channels, height, width)}: expected {input_shape}, or 1 or 3 channels")
    fitted = np.empty((count, *input_shape), np.uint8)
    for number, picture_CHW in enumerate(pictures_NCHW):
        fitted[number] = fit_picture(Image.fromarray(_squeezed(picture_CHW)), input_shape, colours)
    return fitted


def _has_colours(picture: Image.Image) -> bool:
    pixels = np.asarray(picture.resize(_SAMPLED, Image.Resampling.NEAREST).convert("RGB"))
    return bool(np.ptp(pixels, axis=2).max() > _TINT)


def _in_mode(picture: Image.Image, mode: str) -> Image.Image:
    """Convert only if needed, because Pillow would make a copy: 240 MB at 60 megapixels."""
    return picture if picture.mode == mode else picture.convert(mode)


def _nearly_fits(input_shape: Shape, height: int, width: int) -> bool:
    return 0 <= input_shape[1] - height <= MAX_PADDING and 0 <= input_shape[2] - width <= MAX_PADDING


def _resized(picture: Image.Image, input_shape: Shape) -> Image.Image:
    _, height, width = input_shape
    if _nearly_fits(input_shape, picture.height, picture.width):
        return picture
    return picture.resize((width, height), Image.Resampling.BICUBIC, crop_box(picture.size, input_shape))


def _padded(pictures: Pictures, input_shape: Shape) -> Pictures:
    """Pad one picture or a batch by repeating the edge pixels."""
    missing_H = input_shape[1] - pictures.shape[-2]
    missing_W = input_shape[2] - pictures.shape[-1]
    if not missing_H and not missing_W:
        return pictures
    border = ((0, 0),) * (pictures.ndim - 2) + (_halves(missing_H), _halves(missing_W))
    return np.pad(pictures, border, mode="edge")


def _halves(missing: int) -> tuple[int, int]:
    return missing // 2, missing - missing // 2


def _squeezed(picture_CHW: Pictures) -> Pictures:
    return picture_CHW[0] if picture_CHW.shape[0] == 1 else np.ascontiguousarray(picture_CHW.transpose(1, 2, 0))


def _opaque(picture: Image.Image) -> Image.Image:
    """Remove transparency by placing light subjects on black and dark ones on white.

    Pillow would reveal the transparent pixels, which may have the same colour as the subject.
    """
    light = np.asarray(picture.convert("L"), np.float64)
    visible = np.asarray(picture.getchannel("A"), np.float64)
    is_light = (light * visible).sum() > _MIDDLE_GREY * visible.sum()
    ground = Image.new("RGBA", picture.size, "black" if is_light else "white")
    return Image.alpha_composite(ground, picture).convert("RGB")


def _from_lab(picture: Image.Image) -> Image.Image:
    """Convert from CIE L*a*b*, as saved by Photoshop."""
    lab = ImageCms.createProfile("LAB")
    srgb = ImageCms.createProfile("sRGB")
    converted = ImageCms.profileToProfile(picture, lab, srgb, outputMode="RGB")
    assert converted is not None
    return converted


def to_eight_bits(picture: Image.Image) -> Image.Image:
    """Scale an integer or floating-point greyscale picture to 8 bits. Other pictures are returned unchanged."""
    if not picture.mode.startswith(("I", "F")):
        return picture
    low = 0.0
    high = 0.0
    repeated = True
    for values in _strips(picture):
        low = min(low, values.min())
        high = max(high, values.max())
        repeated = repeated and not (values % _REPEATED).any()
    levels = _Levels(low, high, repeated=repeated, to_one=picture.mode == "F" and high <= 1)
    return Image.fromarray(np.concatenate([levels.eight_bits(values) for values in _strips(picture)]))


def colours_to_eight_bits(values_HWC: npt.NDArray[np.uint16]) -> npt.NDArray[np.uint8]:
    """Scale 16-bit colour values to 8 bits, using one range for all channels."""
    levels = _Levels(0, float(values_HWC.max()), repeated=not (values_HWC % _REPEATED).any(), to_one=False)
    return np.concatenate([levels.eight_bits(row[None].astype(np.float64)) for row in values_HWC])


class _Levels:
    """The range of a picture's values, and whether they are repeated bytes or fractions from 0 to 1."""

    def __init__(self, low: float, high: float, *, repeated: bool, to_one: bool) -> None:
        self._low = low
        self._high = high
        self._repeated = repeated
        self._to_one = to_one

    def eight_bits(self, values: Values) -> npt.NDArray[np.uint8]:
        if self._low < 0:  # heights and temperatures: the lowest is black
            scaled = np.rint((values - self._low) * (255 / (self._high - self._low)))
        elif self._to_one:
            scaled = np.rint(values * 255)
        elif self._high <= _SIXTEEN_BITS and self._repeated:
            scaled = values // _REPEATED
        else:
            white = next((2.0**bits for bits in _DEPTHS if self._high < 2**bits), self._high + 1)
            scaled = values * 256 // white
        return scaled.astype(np.uint8)


def _strips(picture: Image.Image) -> Iterator[Values]:
    """Yield a few rows at a time, with non-finite values set to black."""
    for top in range(0, picture.height, _ROWS):
        strip = picture.crop((0, top, picture.width, min(top + _ROWS, picture.height)))
        yield np.nan_to_num(np.asarray(strip).astype(np.float64), posinf=0, neginf=0)


def is_grey(picture_HWC: Float32 | UInt8) -> bool:
    """Whether a picture has no colour, as with infrared light."""
    return bool(np.ptp(picture_HWC, axis=2).mean() < GREY_TINT)
