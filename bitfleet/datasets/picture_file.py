"""Decode one picture file, in any format that Pillow reads, at about the size that a network needs."""

import re
import resource
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from importlib import import_module
from io import BytesIO
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from PIL import Image, UnidentifiedImageError
from PIL.JpegImagePlugin import JpegImageFile

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.common.number_formats import plural
from bitfleet.datasets.brightness import eight_bit_pixels, is_deep, levels_for
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.fast_fit import fit_fast, least_size_for
from bitfleet.datasets.fit import Colours, fit_picture, pop_orientation
from bitfleet.datasets.jpeg import UnsupportedJpeg, draft, load_pixels
from bitfleet.protocol.model.architecture import Levels, Shape, levels_of

MAX_PIXELS: Final = 64_000_000
"""256 MB when decoded: more than such a device's camera produces, but not enough to exhaust its memory."""
MAX_ASPECT: Final = 1000
"""Resizing takes about a kilobyte for each row, however short. Panoramas and line scans stay far below this ratio."""
ANY_SHAPE_PIXELS: Final = 16_384
"""Up to this length, a picture may be as thin as one line of a line-scan camera."""
DECODED_BYTES: Final = 8
"""The most memory per pixel: four bytes, and four more for a copy on an opaque background."""
LARGE_PIXELS: Final = 2_000_000
"""A JPEG above this is decoded at a half, a quarter or an eighth of its size, as far as `REDUCED` allows.

So is a smaller one whose sides are multiples of 8. Other sides are rounded up, which would visibly shift its pixels.
"""
REDUCED: Final = 4
"""A reduced JPEG stays at least this many times the network's input size. One above `LARGE_PIXELS` stays half that.

These two rules decide the pixels of stored features, so they must not change. Inferences reduce further.
"""
_HEIC: Final = (b"heic", b"heix", b"heim", b"heis", b"hevc", b"hevx", b"mif1", b"msf1")
"""Brands of ISO/IEC 23008-12, in bytes 8 to 11."""
_SWAPPED: Final = {"B": "L", "L": "B", "N": "B" if sys.byteorder == "little" else "L"}
_DARK: Final = 64
"""If all high bytes of a 16-bit picture are below this, it uses at most 14 bits."""
_ALL_SIXTEEN_BITS: Final = Levels(0, 1 << 16)
_IGNORED: Final[Any] = ("ignore", None, Warning, re.compile(r"PIL\.|pillow_heif|bitfleet\.datasets\."), 0)


def memory_limit_bytes() -> int:
    """Return the machine's memory, or this process's limit if that is lower."""
    memory_bytes = usable_memory_bytes()
    limit_bytes, _ = resource.getrlimit(resource.RLIMIT_DATA)
    return memory_bytes if limit_bytes == resource.RLIM_INFINITY else min(memory_bytes, limit_bytes)


class _Contents(BytesIO):
    """A file's bytes, with a name for messages."""

    def __str__(self) -> str:
        return plural(len(self.getvalue()), "byte")


def read_picture(
    path: Path | bytes, input_shape: Shape, colours: Colours | None = None, *, fast: bool = False
) -> npt.NDArray[np.uint8]:
    """Read a picture, or an animation's first frame, as uint8[C, H, W], applying its EXIF orientation.

    `path` may also be a file's contents. Inferences read `fast`, which gives slightly different pixels.

    Raises:
        DataError: the file is not a picture, is damaged, or is too large.
    """
    file = _Contents(path) if isinstance(path, bytes) else path
    if isinstance(file, Path) and not file.is_file() and file.exists():
        raise DataError(f"{file}: not a file")  # opening a pipe would block until it has a writer
    try:
        with quietly(), _opened(file) as picture:
            return _decoded(picture, file, input_shape, colours, fast=fast)
    except DataError:
        raise
    except UnidentifiedImageError:
        raise DataError(f"{file}: not a picture in a format that Pillow reads") from None
    except UnsupportedJpeg as error:
        raise DataError(f"{file}: {error}") from None
    except (FileNotFoundError, PermissionError) as error:
        raise DataError(f"{file}: {error.strerror}") from None
    except MemoryError:
        raise DataError(f"{file}: not enough memory to decode it") from None
    except Exception as error:  # decoders raise all kinds: SyntaxError for a broken PNG chunk, struct.error, …
        raise DataError(f"{file}: damaged picture: {error}") from error


def read_image(picture: Image.Image, input_shape: Shape, *, fast: bool = True) -> npt.NDArray[np.uint8]:
    """Like `read_picture`, for a caller's image, which is left as it is."""
    require_usable_shape("the image", *picture.size)
    try:
        with quietly():
            picture = load_pixels(picture)
            turn = pop_orientation(picture.crop((0, 0, 1, 1)))  # a copy of the tags, without the pixels
            if fast:
                return fit_fast(picture, input_shape, turn=turn)
            return fit_picture(picture if turn is None else picture.transpose(turn), input_shape)
    except UnsupportedJpeg as error:
        raise DataError(f"the image is {error}") from None
    except Exception as error:  # decoders raise all kinds
        raise DataError(f"the image is damaged, empty or closed: {error}") from error


def read_levels(file: Path) -> Levels | None:
    """Return the levels that a picture needs. None if it is unreadable, or has eight bits and so is not decoded."""
    if not file.is_file():
        return None
    with suppress(Exception), quietly(), Image.open(file) as picture:  # `read_picture` reports the cause
        tiles = _deep_colour_tiles(picture)
        if tiles or is_deep(picture):
            _require_memory(file, *picture.size)
            if picture.format == "TIFF":  # as in `_load`
                pop_orientation(picture)
            return levels_for(_deep_colours(picture, file, tiles) if tiles else picture)
    return None


@contextmanager
def quietly() -> Iterator[None]:
    """Ignore Pillow's warnings about unused tags, and about large sizes, for which we have our own limit.

    Each thread adds and removes one filter. With `catch_warnings`, threads would restore each other's lists.
    """
    filters: Any = warnings.filters
    filters.insert(0, _IGNORED)
    try:
        yield
    finally:
        with suppress(ValueError):  # the program has reset its filters
            filters.remove(_IGNORED)


def _opened(file: Path | _Contents) -> Image.Image:
    try:
        return Image.open(file)
    except Image.DecompressionBombError:
        return _opened_large(file)
    except UnidentifiedImageError:
        with file.open("rb") if isinstance(file, Path) else BytesIO(file.getvalue()) as stream:
            header = stream.read(12)
        if header[4:8] != b"ftyp" or header[8:] not in _HEIC:
            raise
    try:
        import_module("pillow_heif").register_heif_opener()
    except ImportError:
        raise DataError(f"{file}: HEIC requires the package pillow-heif, which is not installed") from None
    return Image.open(file)


def _opened_large(file: Path | _Contents) -> Image.Image:
    """Open a JPEG above Pillow's limit of 179 megapixels. This is safe because it is decoded at a reduced size."""
    try:
        return JpegImageFile(file if isinstance(file, Path) else BytesIO(file.getvalue()))
    except SyntaxError:
        raise DataError(f"{file}: more than 178 million pixels, expected at most {MAX_PIXELS}") from None


def reduce_jpeg(picture: Image.Image, input_shape: Shape) -> None:
    """Make a JPEG that has not been decoded yet decode at a reduced size, if `LARGE_PIXELS` and `REDUCED` allow it."""
    width, height = picture.size
    if width * height > LARGE_PIXELS or width % 8 == height % 8 == 0:
        side = REDUCED * max(input_shape[1:])  # square, because the picture may be rotated later
        side //= 2 if width * height > LARGE_PIXELS else 1
        draft(picture, (side, side))


def _decoded(
    picture: Image.Image, file: Path | _Contents, input_shape: Shape, colours: Colours | None, *, fast: bool
) -> npt.NDArray[np.uint8]:
    full_size = picture.size
    extent = None
    if fast and isinstance(picture, JpegImageFile):
        extent = draft(picture, least_size_for(input_shape))
    else:
        reduce_jpeg(picture, input_shape)
    # A progressive JPEG is held at full size until its last pass.
    width, height = full_size if picture.info.get("progressive") else picture.size
    _require_memory(file, width, height, input_shape[-1])
    picture, turn = _load(picture, file, levels_of(input_shape))
    if fast:
        return fit_fast(picture, input_shape, colours, turn=turn, extent=extent)
    return fit_picture(picture if turn is None else picture.transpose(turn), input_shape, colours)


def require_usable_shape(name: object, width: int, height: int) -> None:
    """Raise DataError for a picture so thin that resizing it would take many times the memory of its pixels."""
    if max(width, height) > max(ANY_SHAPE_PIXELS, MAX_ASPECT * min(width, height)):
        raise DataError(
            f"{name}: {width}×{height} pixels, expected a side above {ANY_SHAPE_PIXELS:,} pixels to be at most"
            f" {MAX_ASPECT:,} times the other"
        )


def _require_memory(file: Path | _Contents, width: int, height: int, resized_width: int = 0) -> None:
    """Pillow resizes the width first, so a narrow picture grows before it shrinks."""
    if width * height > MAX_PIXELS:
        raise DataError(f"{file}: {width}×{height} pixels, expected at most {MAX_PIXELS}")
    require_usable_shape(file, width, height)
    if max(width, resized_width) * height * DECODED_BYTES > memory_limit_bytes() / 2:
        raise DataError(f"{file}: {width}×{height} pixels, which take more than half of the memory")


def _load(
    picture: Image.Image, file: Path | _Contents, levels: Levels | None
) -> tuple[Image.Image, Image.Transpose | None]:
    """Return the decoded picture, and the turn that makes it upright, if the EXIF orientation is readable.

    `ImageOps.exif_transpose` would rewrite all EXIF data, and fails on tags of an unexpected type.
    """
    tiles = _deep_colour_tiles(picture)
    # Pillow calls `exif_transpose` on a TIFF unless the tag is removed first. A PNG may store it after the pixels.
    turn = pop_orientation(picture) if picture.format == "TIFF" else None
    picture = load_pixels(picture)
    if tiles and not _has_right_bytes(picture, levels):
        scaled = Image.fromarray(eight_bit_pixels(_deep_colours(picture, file, tiles), levels))
        if picture.mode == "RGBA":
            scaled.putalpha(picture.getchannel("A"))
        picture.paste(scaled)
    return picture, turn or pop_orientation(picture)


def _deep_colour_tiles(picture: Image.Image) -> list[Any]:
    """Return the tiles of a picture that is not decoded yet, if it has 16-bit colours."""
    tiles = getattr(picture, "tile", [])
    has_low_bytes = any(_raw_mode(tile).endswith((";16B", ";16L", ";16N")) for tile in tiles)
    return tiles if picture.mode in {"RGB", "RGBA"} and has_low_bytes else []


def _has_right_bytes(picture: Image.Image, levels: Levels | None) -> bool:
    """Pillow keeps only the high bytes of 16-bit colours. That is right if all 16 bits are in use."""
    if levels:
        return levels == _ALL_SIXTEEN_BITS
    return bool(np.asarray(picture.getextrema())[:3].max() >= _DARK)


def _deep_colours(picture: Image.Image, file: Path | _Contents, tiles: list[Any]) -> npt.NDArray[np.uint16]:
    """Return uint16[H, W, 3]. Reading the file again with the opposite byte order yields the low bytes."""
    values_HWC = np.asarray(picture.convert("RGB")).astype(np.uint16)
    values_HWC <<= 8
    with Image.open(file) as other:
        other.tile = [_swapped(tile) for tile in tiles]
        pop_orientation(other)
        values_HWC |= np.asarray(other.convert("RGB"))
    return values_HWC


def _raw_mode(tile: Any) -> str:
    """Return a tile's pixel packing, such as RGB;16B."""
    arguments = tile[3]
    return str(arguments[0] if isinstance(arguments, tuple) and arguments else arguments)


def _swapped(tile: Any) -> Any:
    raw = _raw_mode(tile)
    swapped = raw[:-1] + _SWAPPED[raw[-1]]
    return (*tile[:3], (swapped, *tile[3][1:]) if isinstance(tile[3], tuple) else swapped)
