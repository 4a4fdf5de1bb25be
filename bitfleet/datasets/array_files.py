"""Sets of pictures that are stored as arrays: NumPy archives with the usual array names, and IDX files.

IDX is the format of MNIST and its relatives (Y. LeCun, C. Cortes, C. Burges, "The MNIST database").
Layout, big-endian: two zero bytes, a type byte (0x08 for uint8), the number of dimensions, each dimension as uint32,
then the values. Files may be gzipped.
"""

import gzip
import re
import struct
import zipfile
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from math import prod
from pathlib import Path
from typing import Any, BinaryIO, Final, cast

import numpy as np
import numpy.typing as npt
from numpy.lib.format import read_array_header_1_0, read_array_header_2_0, read_magic

from bitfleet.datasets.class_folders import HELD_OUT, TRAINING, part_order
from bitfleet.datasets.dataset import DataError, Pictures
from bitfleet.datasets.source import LabelledPictures, StoredArray

# --- IDX ---

MAX_IDX_BYTES: Final = 1 << 31
"""Forty times MNIST; a header that asks for more is damaged or hostile."""

_IDX_PARTS: Final = ("train", "t10k")
"""The splits of a published set, with the training split first."""
_IDX_PLACES: Final = ("", "raw", "MNIST/raw", "FashionMNIST/raw", "KMNIST/raw")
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
    with _opened_idx(pictures_path) as file:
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
    with _opened_idx(path) as file:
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
    if 0 in shape or prod(shape) > MAX_IDX_BYTES:
        raise DataError(f"{path}: declares {'×'.join(map(str, shape))} values, expected 1 to {MAX_IDX_BYTES}")
    return shape


@contextmanager
def _opened_idx(path: Path) -> Iterator[BinaryIO]:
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
    parts = _IDX_PARTS[::-1] if held_out else _IDX_PARTS
    return place, next(part for part in parts if _find(place, f"{part}-images-idx3-ubyte"))


def _place_in(folder: Path) -> Path | None:
    """Return this folder or the subfolder that contains the files."""
    places = [folder / name for name in _IDX_PLACES]
    found = [place for place in places if any(_find(place, f"{part}-images-idx3-ubyte") for part in _IDX_PARTS)]
    if len(found) > 1:
        raise DataError(f"{folder}: holds several sets: give one as the source: {' or '.join(map(str, found))}")
    return found[0] if found else None


def _find(folder: Path, name: str) -> Path | None:
    """Find a file under its published name, or as archivers unpack it: with a dot in its name or in a subfolder."""
    names = (name, f"{name}.gz", name.replace("-idx", ".idx"))
    return next((path for one in names for path in (folder / one, folder / one / one) if path.is_file()), None)


# --- NumPy archives ---

PICTURE_NAMES: Final = ("pictures", "x", "images", "image", "imgs", "data", "features", "inputs", "arr_0")
LABEL_NAMES: Final = ("labels", "y", "label", "targets", "target", "classes", "class", "arr_1")
"""A name may have the split as a prefix or suffix: `x_train`, `test_images`, `valY`."""
MAX_ARRAY_BYTES: Final = 1 << 31
"""The maximum uncompressed size of one array."""

_PART_PATTERN: Final = f"({'|'.join((*TRAINING, *HELD_OUT))})"
_BLOCK: Final = 1024
"""Pictures converted at a time, to avoid a second full copy in memory."""


def is_npz(path: Path) -> bool:
    return path.suffix == ".npz" or zipfile.is_zipfile(path)


def open_npz(path: Path, *, held_out: bool = False) -> LabelledPictures:
    """Read an archive's labels. Its pictures are loaded on demand.

    If it has several splits, such as `x_train` and `x_test`, `held_out` selects the split.

    Raises:
        DataError: the file is damaged, has no pictures, or has labels that are neither numbers nor names.
    """
    with _opened_npz(path) as archive:
        pictures_key, labels_key = _choose_arrays(archive.files, path, held_out=held_out)
        count = _length(archive, pictures_key)
        labels = None if labels_key is None else _one_label_each(archive[labels_key], count, path)
    stored = StoredArray(count, path.stat().st_size, lambda: _read_pictures(path, pictures_key), (path,))
    if labels is None or labels.dtype.kind != "U":
        return LabelledPictures(path, stored, labels)
    names, labels_N = np.unique(labels, return_inverse=True)
    return LabelledPictures(path, stored, labels_N, names.tolist())


def load_npz_pictures(path: Path) -> Pictures:
    """Load only the pictures, uint8[N, C, H, W] at their original size, preferring the held-out split.

    Raises:
        DataError: the file is damaged, or holds no such array.
    """
    with _opened_npz(path) as archive:
        key, _ = _choose_arrays(archive.files, path, held_out=True)
    return _read_pictures(path, key)


@contextmanager
def _opened_npz(path: Path) -> Iterator[Any]:
    if not zipfile.is_zipfile(path):
        raise DataError(f"{path}: not an .npz archive, which is a zip file of arrays")
    try:
        with path.open("rb") as file, np.load(file, allow_pickle=False) as archive:
            for member in archive.zip.infolist():
                if member.file_size > MAX_ARRAY_BYTES:
                    raise DataError(
                        f"{path}: {member.filename} unpacks to {member.file_size} bytes, at most {MAX_ARRAY_BYTES}"
                    )
            yield archive
    except (OSError, ValueError, EOFError, KeyError, zipfile.BadZipFile, zlib.error, MemoryError) as error:
        raise DataError(f"{path}: not a numpy archive of plain arrays: {error}") from error


def _choose_arrays(keys: Sequence[str], path: Path, *, held_out: bool) -> tuple[str, str | None]:
    """Return the names of the picture and label arrays of one split."""
    pictures = _by_part(keys, PICTURE_NAMES)
    labels = _by_part(keys, LABEL_NAMES)
    if not pictures:
        raise DataError(f"{path}: holds {', '.join(keys) or 'nothing'}, expected one of {', '.join(PICTURE_NAMES)}")
    part = min(pictures, key=lambda part: (part not in labels, part_order(part, held_out=held_out)))
    return pictures[part], labels.get(part)


def _by_part(keys: Sequence[str], names: Sequence[str]) -> dict[str, str]:
    """Map each split ("" for none) to its array with one of `names`. Earlier names take precedence."""
    found: dict[str, str] = {}
    for name in names:
        for key in keys:
            match = re.fullmatch(f"{_PART_PATTERN}?[ _-]?{name}[ _-]?{_PART_PATTERN}?", key, re.IGNORECASE)
            if match:
                found.setdefault((match[1] or match[2] or "").lower(), key)
    return found


def _length(archive: Any, key: str) -> int:
    """Read the number of pictures from an array's header."""
    with archive.zip.open(f"{key}.npy") as file:
        read_header = {(1, 0): read_array_header_1_0, (2, 0): read_array_header_2_0}[read_magic(file)]
        shape, _, _ = read_header(file)
    return int(shape[0]) if shape else 0


def _one_label_each(labels: npt.NDArray[Any], pictures: int, path: Path) -> npt.NDArray[Any]:
    described = f"{path}: labels are {labels.dtype}{list(labels.shape)}"
    if labels.ndim == 2 and labels.shape[1] == 1:
        labels = labels[:, 0]
    elif labels.ndim == 2 and labels.dtype.kind in "buif":
        if not ((labels == 0) | (labels == 1)).all() or not (labels.sum(axis=1) == 1).all():
            raise DataError(f"{described}, expected a single 1 in each row")
        labels = labels.argmax(axis=1)
    if labels.ndim != 1 or labels.dtype.kind not in "iuSU":
        raise DataError(f"{described}, expected integers or names in one dimension")
    if len(labels) != pictures or not pictures:
        raise DataError(f"{path}: {len(labels)} labels for {pictures} pictures, expected as many, and at least one")
    if labels.dtype.kind == "S":
        return np.char.decode(labels, "utf-8")
    return labels if labels.dtype.kind == "U" else labels.astype(np.int64)


def _read_pictures(path: Path, key: str) -> Pictures:
    """Pictures [N, H, W], [N, H, W, C] or [N, C, H, W] as uint8[N, C, H, W]."""
    with _opened_npz(path) as archive:
        pictures = archive[key]
    described = f"{path}: pictures are {pictures.dtype}{list(pictures.shape)}"
    if pictures.ndim not in {3, 4} or 0 in pictures.shape or pictures.dtype.kind not in "uif":
        raise DataError(f"{described}, expected uint8[N, H, W], [N, H, W, C] or [N, C, H, W]")
    if pictures.dtype != np.uint8:
        pictures = _as_bytes(pictures, described)
    if pictures.ndim == 3:
        return cast("Pictures", pictures[:, None])
    if pictures.shape[1] in {1, 3}:
        return cast("Pictures", pictures)
    if pictures.shape[3] in {1, 3}:
        return cast("Pictures", pictures.transpose(0, 3, 1, 2))
    raise DataError(f"{described}, expected 1 or 3 channels")


def _as_bytes(pictures: npt.NDArray[Any], described: str) -> Pictures:
    low = float(pictures.min())
    high = float(pictures.max())
    if not (low >= 0 and 0 < high <= 255):
        raise DataError(f"{described}, expected uint8, or numbers from 0 to 1 or to 255; these are {low:g} to {high:g}")
    white = 1 if pictures.dtype.kind == "f" and high <= 1 else 255
    converted = np.empty(pictures.shape, np.uint8)
    for start in range(0, len(pictures), _BLOCK):
        converted[start : start + _BLOCK] = np.rint(pictures[start : start + _BLOCK] * (255 / white))
    return converted
