"""The turns that make pictures upright."""

from typing import Any, Final

from PIL import ExifTags, Image

from bitfleet.datasets.crop import Size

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
