"""IDX, the format of MNIST and its relatives (Y. LeCun, C. Cortes, C. Burges, "The MNIST database").

Layout, big-endian: two zero bytes, a type byte (0x08 for uint8), the number of dimensions, each dimension as uint32,
then the values. Files may be gzipped.
"""

import gzip
import struct
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from math import prod
from pathlib import Path
from typing import BinaryIO, Final, cast

import numpy as np
import numpy.typing as npt

from bitfleet.datasets.dataset import DataError, Pictures
from bitfleet.datasets.source import LabelledPictures, StoredArray

MAX_BYTES: Final = 1 << 31
"""Forty times MNIST; a header that asks for more is damaged or hostile."""

_PARTS: Final = ("train", "t10k")
"""The splits of a published set, with the training split first."""
_PLACES: Final = ("", "raw", "MNIST/raw", "FashionMNIST/raw", "KMNIST/raw")
"""Where torchvision puts the files."""


def has_idx(folder: Path) -> bool:
    """Whether a folder holds IDX pictures. Raises DataError if it holds several sets."""
    return _place_in(folder) is not None


def open_idx(folder: Path, *, held_out: bool = False) -> LabelledPictures:
    """Open a folder of IDX files, preferring the training split unless `held_out` is set.

    Raises:
        DataError: a file is missing, truncated or of the wrong kind, or pictures and labels do not match.
    """
    place, part = _choose_part(folder, held_out=held_out)
    pictures_path = _find(place, f"{part}-images-idx3-ubyte")
    labels_path = _find(place, f"{part}-labels-idx1-ubyte")
    if pictures_path is None or labels_path is None:
        raise DataError(f"{place}: {part} pictures have no {part}-labels-idx1-ubyte beside them")
    labels_N = read_idx(labels_path, 1).astype(np.int64)
    with _opened(pictures_path) as file:
        count, *_ = _read_shape(file, pictures_path, 3)
    if count != len(labels_N):
        raise DataError(f"{labels_path}: {len(labels_N)} labels for {count} pictures")
    files = pictures_path, labels_path
    pictures = StoredArray(count, pictures_path.stat().st_size, lambda: read_idx(pictures_path, 3)[:, None], files)
    return LabelledPictures(labels_path, pictures, labels_N)


def load_idx_pictures(folder: Path) -> Pictures:
    """Load only the pictures, uint8[N, 1, H, W], preferring the held-out split. Raises like `open_idx`."""
    place, part = _choose_part(folder, held_out=True)
    path = _find(place, f"{part}-images-idx3-ubyte")
    assert path is not None
    return read_idx(path, 3)[:, None]


def read_idx(path: Path, dimensions: int) -> npt.NDArray[np.uint8]:
    """Read an IDX file of unsigned bytes. The declared size is checked before memory is allocated.

    Raises:
        DataError: wrong magic, more or fewer bytes than declared, or a damaged gzip stream.
    """
    with _opened(path) as file:
        shape = _read_shape(file, path, dimensions)
        size = prod(shape)
        if not _is_packed(path) and path.stat().st_size != 4 + 4 * dimensions + size:
            raise DataError(f"{path}: {path.stat().st_size} bytes, expected {4 + 4 * dimensions + size}")
        # gzip returns only what it can decompress, so a truncated stream never reaches the declared size.
        data = file.read(size + 1)
    if len(data) != size:
        raise DataError(f"{path}: {'more' if len(data) > size else len(data)} bytes of values, expected {size}")
    return np.frombuffer(data, dtype=np.uint8).reshape(shape)


def _read_shape(file: BinaryIO, path: Path, dimensions: int) -> tuple[int, ...]:
    header = file.read(4 + 4 * dimensions)
    magic = bytes((0, 0, 8, dimensions))
    if len(header) != 4 + 4 * dimensions or header[:4] != magic:
        raise DataError(f"{path}: begins with {header[:4].hex()}, expected {magic.hex()}")
    shape = struct.unpack(f">{dimensions}I", header[4:])
    if 0 in shape or prod(shape) > MAX_BYTES:
        raise DataError(f"{path}: declares {'×'.join(map(str, shape))} values, expected 1 to {MAX_BYTES}")
    return shape


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO]:
    try:
        with cast("BinaryIO", gzip.GzipFile(path)) if _is_packed(path) else path.open("rb") as file:
            yield file
    except (OSError, EOFError, zlib.error) as error:
        raise DataError(f"{path}: cannot be read: {error}") from error


def _is_packed(path: Path) -> bool:
    """Detect gzip by content, because browsers may decompress a file and keep its .gz suffix."""
    with path.open("rb") as file:
        return file.read(2) == b"\x1f\x8b"


def _choose_part(folder: Path, *, held_out: bool) -> tuple[Path, str]:
    """Return the folder that contains the files, and the split to use."""
    place = _place_in(folder)
    if place is None:
        raise DataError(f"{folder}: expected train-images-idx3-ubyte or t10k-images-idx3-ubyte, also as .gz")
    parts = _PARTS[::-1] if held_out else _PARTS
    return place, next(part for part in parts if _find(place, f"{part}-images-idx3-ubyte"))


def _place_in(folder: Path) -> Path | None:
    """Return this folder or the subfolder that contains the files."""
    places = [folder / name for name in _PLACES]
    found = [place for place in places if any(_find(place, f"{part}-images-idx3-ubyte") for part in _PARTS)]
    if len(found) > 1:
        raise DataError(f"{folder}: holds several sets: give one as the source: {' or '.join(map(str, found))}")
    return found[0] if found else None


def _find(folder: Path, name: str) -> Path | None:
    """Find a file under its published name, or as archivers unpack it: with a dot in its name or in a subfolder."""
    names = (name, f"{name}.gz", name.replace("-idx", ".idx"))
    return next((path for one in names for path in (folder / one, folder / one / one) if path.is_file()), None)
