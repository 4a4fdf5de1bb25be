"""Converts pictures to a network's input size and channels, identically for files and arrays.

Width and height are scaled independently, unless the network specifies a crop, as pretrained networks do. Then only the
centre is used: a crop of 95 keeps 95 % of the shorter side. This is timm's `crop_pct` with `crop_mode` center.
"""

from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from PIL import ExifTags, Image, ImageCms

from bitfleet.common.number_formats import plural
from bitfleet.datasets.brightness import to_eight_bits
from bitfleet.datasets.dataset import DataError, Pictures
from bitfleet.protocol.model.architecture import Shape, crop_of, levels_of
from bitfleet.protocol.model.precision import Float32, UInt8

# --- The part of a picture that a network sees ---

Size = tuple[int, int]
"""Width and height."""
Box = tuple[float, float, float, float]
"""Left, top, right and bottom."""


def crop_box(size: tuple[float, float], input_shape: Shape) -> Box:
    """Return the whole of a picture of this size, or its centre if the network specifies a crop."""
    picture_width, picture_height = size
    _, height, width = input_shape
    crop = crop_of(input_shape)
    if not crop:
        return 0, 0, picture_width, picture_height
    scale = min(picture_width / width, picture_height / height) * crop / 100
    left = max(0, picture_width - width * scale) / 2
    top = max(0, picture_height - height * scale) / 2
    return left, top, picture_width - left, picture_height - top


# --- The turns that make pictures upright ---

_ORIENTATIONS: Final[dict[Any, Image.Transpose]] = {
    2: Image.Transpose.FLIP_LEFT_RIGHT,
    3: Image.Transpose.ROTATE_180,
    4: Image.Transpose.FLIP_TOP_BOTTOM,
    5: Image.Transpose.TRANSPOSE,
    6: Image.Transpose.ROTATE_270,
    7: Image.Transpose.TRANSVERSE,
    8: Image.Transpose.ROTATE_90,
}
"""The transform that makes a picture upright, by EXIF orientation (CIPA DC-008, 4.6.4)."""
_SIDEWAYS: Final = frozenset(_ORIENTATIONS[orientation] for orientation in (5, 6, 7, 8))


def pop_orientation(picture: Image.Image) -> Image.Transpose | None:
    """Remove a picture's EXIF orientation, and return its turn. None if it needs none, or its tags are unreadable."""
    try:
        return _ORIENTATIONS.get(picture.getexif().pop(ExifTags.Base.Orientation, None))
    except Exception:  # noqa: BLE001 (struct.error, SyntaxError, TypeError …: the pixels are fine)
        return None


def turned_size(size: Size, turn: Image.Transpose | None) -> Size:
    return size[::-1] if turn in _SIDEWAYS else size


# --- Size and channels ---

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
    picture = _from_lab(picture) if picture.mode == "LAB" else to_eight_bits(picture, levels_of(input_shape))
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


def is_grey(picture_HWC: Float32 | UInt8) -> bool:
    """Whether a picture has no colour, as with infrared light."""
    return bool(np.ptp(picture_HWC, axis=2).mean() < GREY_TINT)
