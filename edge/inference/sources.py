"""Sources of pictures for inference. Each picture is read only when it is needed, in the model's input size."""

import os
import re
import stat
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from io import FileIO, RawIOBase
from itertools import chain, groupby
from pathlib import Path
from typing import Final, Protocol, Self

import numpy as np
import numpy.typing as npt
from PIL import Image

from bitfleet.datasets import DataError, Pictures
from bitfleet.datasets.class_folders import (
    ANY_CLASS,
    PICTURES,
    TABLES,
    by_class,
    files_below,
    is_picture,
    is_unlabelled,
)
from bitfleet.datasets.fast_fit import fit_fast, least_size_for
from bitfleet.datasets.fit import Colours, Size, fit_array
from bitfleet.datasets.picture_file import MAX_PIXELS, read_picture
from bitfleet.protocol.model.architecture import Shape

_BYTES_OF_A_PIXEL: Final = {"rgb24": 3, "gray": 1, "yuv420p": 1}
"""Bytes per pixel in the first plane."""
_EXAMPLE: Final = "WIDTHxHEIGHT:FORMAT, for example 640x480:rgb24, or WIDTHxHEIGHT:FORMAT:BYTES-OF-A-ROW"
STANDARD_INPUT: Final = Path("-")


class TruncatedFrame(DataError):
    """A stream ended in the middle of a frame."""


@dataclass(frozen=True, slots=True)
class FrameFormat:
    """Size and pixel format of raw frames, as `ffmpeg -f rawvideo` and `rpicam-vid --codec yuv420` write them.

        rgb24     H rows of W pixels of three bytes
        gray      H rows of W pixels of one byte
        yuv420p   three planes: Y of H×W, then U and V of H/2×W/2; full range, as by rpicam-vid

    If rows are padded, `row_bytes` is the stride of the first plane. rpicam-vid pads rows to a multiple of 64 bytes, or
    128 on a Raspberry Pi 5.

    Raises DataError if the format is unknown or the size is invalid for it.
    """

    width: int
    height: int
    pixels: str
    row_bytes: int = 0

    def __post_init__(self) -> None:
        if self.pixels not in _BYTES_OF_A_PIXEL:
            raise DataError(f"--frames {self}: expected a format of {', '.join(_BYTES_OF_A_PIXEL)}")
        if not 0 < self.width * self.height <= MAX_PIXELS:
            raise DataError(f"--frames {self}: expected 1 to {MAX_PIXELS} pixels")
        if self.pixels == "yuv420p" and (self.width % 2 or self.height % 2):
            raise DataError(f"--frames {self}: expected an even width and height")
        least = self.width * _BYTES_OF_A_PIXEL[self.pixels]
        most = 3 * MAX_PIXELS // self.height
        if self.row_bytes and (self.row_bytes % 2 or not least <= self.row_bytes <= most):
            raise DataError(
                f"--frames {self}:{self.row_bytes}: expected rows of an even number of {least} to {most} bytes"
            )
        object.__setattr__(self, "row_bytes", self.row_bytes or least)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read `640x480:rgb24`. Raises DataError for anything else."""
        match = re.fullmatch(r"([0-9]{1,9})x([0-9]{1,9}):(\w+)(?::([1-9][0-9]{0,8}))?", text)
        if match is None:
            raise DataError(f"--frames {text}: expected {_EXAMPLE}")
        return cls(int(match[1]), int(match[2]), match[3], int(match[4] or 0))

    def __str__(self) -> str:
        return f"{self.width}x{self.height}:{self.pixels}"

    @property
    def frame_bytes(self) -> int:
        return self.row_bytes * self.height * (3 if self.pixels == "yuv420p" else 2) // 2

    def picture(self, frame: bytes | bytearray, least_size: Size | None = None) -> Image.Image:
        """Convert a frame. With `least_size`, it is first reduced like a JPEG, as far as it keeps that size."""
        factor = self._reduction(least_size) if least_size else 1
        first, others = np.split(np.frombuffer(frame, np.uint8), [self.row_bytes * self.height])
        rows = first.reshape(self.height, self.row_bytes)[:, : self.width * _BYTES_OF_A_PIXEL[self.pixels]]
        if self.pixels == "rgb24":
            return _reduced(rows.reshape(self.height, self.width, 3), factor)
        luma = _reduced(rows, factor)
        if self.pixels == "gray":
            return luma
        halves = others.reshape(2, self.height // 2, self.row_bytes // 2)[:, :, : self.width // 2]
        chroma = [_reduced(half, factor // 2).resize(luma.size, Image.Resampling.NEAREST) for half in halves]
        return Image.merge("YCbCr", [luma, *chroma]).convert("RGB")

    def _reduction(self, least_size: Size) -> int:
        most = min(self.width // least_size[0], self.height // least_size[1])
        whole = (factor for factor in (8, 4, 2) if self.width % factor == self.height % factor == 0)
        return next((factor for factor in whole if factor <= most), 1)


def _reduced(pixels: npt.NDArray[np.uint8], factor: int) -> Image.Image:
    picture = Image.fromarray(pixels)
    return picture.reduce(factor) if factor > 1 else picture


def read_frames(stream: RawIOBase, frame_bytes: int) -> Iterator[bytearray]:
    """Yield each frame as soon as it is complete. Raises TruncatedFrame if the stream ends mid-frame."""
    number = 0
    while True:
        frame = bytearray(frame_bytes)
        filled = _fill(stream, frame)
        if filled < frame_bytes:
            break
        yield frame
        number += 1
    if filled:
        raise TruncatedFrame(f"frame {number}: the stream ends after {filled} of its {frame_bytes} bytes")


def _fill(stream: RawIOBase, frame: bytearray) -> int:
    """Read until the frame is full or the stream ends, and return the number of bytes read."""
    filled = 0
    with memoryview(frame) as view:
        while filled < len(frame) and (count := stream.readinto(view[filled:])):
            filled += count
    return filled


class Read(Protocol):
    """Reads one picture."""

    def __call__(self, input_shape: Shape, /) -> npt.NDArray[np.uint8]:
        """The picture as uint8[C, H, W]. Raises DataError if it cannot be read."""
        ...


@dataclass(frozen=True, slots=True)
class Item:
    """A picture that has not been read yet. `label` is the class from its folder or table, if any.

    `file` is None for a frame, and for a picture in an archive.
    """

    name: str
    read: Read
    label: str = ""
    file: Path | None = None


@dataclass(frozen=True, slots=True)
class Source:
    """Pictures that can be iterated once. `total` is None for a stream. `colours` counts colour conversions.

    `passed_over` yields the other files of its folders, such as videos.
    """

    items: Iterator[Item]
    total: int | None
    colours: Colours = field(default_factory=Colours)
    passed_over: Iterator[Path] = field(default_factory=lambda: iter(()))


def stored(paths: list[Path], without: Sequence[Path] = ()) -> Source:
    """List the pictures in files, folders, archives and tables. Unreadable ones become items that raise when read.

    `without` are files and folders that are left out of the folders, because the caller writes them.
    """
    colours = Colours()
    parts = [_part(path, colours, without) for path in paths]
    items = chain.from_iterable(items for items, _ in parts)
    return Source(items, sum(total for _, total in parts), colours, _passed_over(paths, without))


def streamed(path: Path, frame_format: FrameFormat) -> Source:
    """Raw frames from a pipe or a file, `-` for standard input. Raises OSError if it cannot be opened."""
    stream = FileIO(0, closefd=False) if path == STANDARD_INPUT else FileIO(path)
    colours = Colours()
    return Source(_frames(stream, frame_format, colours), None, colours)


def _frames(stream: FileIO, frame_format: FrameFormat, colours: Colours) -> Iterator[Item]:
    number = 0
    try:
        for number, frame in enumerate(read_frames(stream, frame_format.frame_bytes), 1):
            yield Item(f"frame {number - 1}", partial(_fit_frame, frame_format, frame, colours))
    except TruncatedFrame as error:
        yield _unreadable(f"frame {number}", error)
    except OSError as error:
        yield _unreadable(f"frame {number}", DataError(f"frame {number}: {error.strerror}"))
    finally:
        stream.close()


def _part(path: Path, colours: Colours, without: Sequence[Path]) -> tuple[Iterator[Item], int]:
    try:
        kind = path.stat().st_mode
    except OSError as error:
        return iter([_unreadable(str(path), DataError(f"{path}: {error.strerror}"))]), 1
    if not stat.S_ISDIR(kind) and not path.name.lower().endswith((".npz", *TABLES)):
        return iter([_file(path, colours)]), 1
    return _collection(path, kind, colours, without)


def _collection(path: Path, kind: int, colours: Colours, without: Sequence[Path]) -> tuple[Iterator[Item], int]:
    from bitfleet.datasets.array_files import (  # noqa: PLC0415 (these take longer than one picture does)
        has_idx,
        load_idx_pictures,
        load_npz_pictures,
    )
    from bitfleet.datasets.labelled_files import labelled_files  # noqa: PLC0415

    try:
        if stat.S_ISDIR(kind) and has_idx(path):
            return _in_array(path, load_idx_pictures(path), colours)
        if path.suffix == ".npz":
            return _in_array(path, load_npz_pictures(path), colours)
        if stat.S_ISREG(kind) and path.name.lower().endswith(TABLES):
            found = labelled_files(path, held_out=True)
            labelled = zip(found.paths, found.labels, strict=True)
            return (_file(picture, colours, label) for picture, label in labelled), len(found.paths)
    except DataError as error:
        return iter([_unreadable(str(path), error)]), 1
    return _below(path, colours, without) if stat.S_ISDIR(kind) else (iter([_file(path, colours)]), 1)


def _below(folder: Path, colours: Colours, without: Sequence[Path]) -> tuple[Iterator[Item], int]:
    """Visible files below a folder in the order of their names; each unreadable folder is one item.

    The folder is walked twice, so that no list of all pictures is kept.
    """
    errors: list[OSError] = []
    examples, total = examples_below(folder, without, errors.append)
    is_set_aside = any(map(is_unlabelled, folder.absolute().parts[-2:]))  # its folders are guesses
    classes = {} if is_set_aside else by_class(examples, held_out=True, known=ANY_CLASS)
    labels = {_place_of(name): label for label, inside in classes.items() for name in inside}
    names = filter(is_picture, _names_below(folder, without))
    pictures = (_file(folder / name, colours, labels.get(_place_of(name), "")) for name in names)
    closed = [_unreadable(str(error.filename), DataError(f"{error.filename}: {error.strerror}")) for error in errors]
    return chain(pictures, closed), total + len(closed)


def examples_below(
    folder: Path, without: Sequence[Path] = (), on_error: Callable[[OSError], object] | None = None
) -> tuple[list[str], int]:
    """Return a picture of each subfolder, which is enough to find the layout, and the number of all pictures."""
    examples: dict[tuple[str, bool], str] = {}
    total = 0
    for name in filter(is_picture, _names_below(folder, without, on_error)):
        examples.setdefault((_place_of(name), name.lower().endswith(PICTURES)), name)
        total += 1
    return list(examples.values()), total


def _passed_over(paths: Sequence[Path], without: Sequence[Path]) -> Iterator[Path]:
    for folder in filter(os.path.isdir, paths):
        yield from (folder / name for name in _names_below(folder, without) if not is_picture(name))


def _names_below(
    folder: Path, without: Sequence[Path], on_error: Callable[[OSError], object] | None = None
) -> Iterator[str]:
    above = Path(os.path.realpath(folder)).parents
    left_out = [path for path in map(Path, map(os.path.realpath, without)) if path not in above]
    for place, names in groupby(files_below(folder, on_error), _place_of):
        real = Path(os.path.realpath(folder / place))
        if not any(map(real.is_relative_to, left_out)):
            own_files = {path.name for path in left_out if path.parent == real}
            yield from (name for name in names if name.rpartition("/")[2] not in own_files)


def _place_of(name: str) -> str:
    return name.rpartition("/")[0]


def _in_array(path: Path, pictures_NCHW: Pictures, colours: Colours) -> tuple[Iterator[Item], int]:
    items = (
        Item(f"{path}[{number}]", partial(_fit_one, picture_CHW, colours))
        for number, picture_CHW in enumerate(pictures_NCHW)
    )
    return items, len(pictures_NCHW)


def _file(path: Path, colours: Colours, label: str = "") -> Item:
    return Item(str(path), partial(_read_file, path, colours), label, path)


def _fit_frame(
    frame_format: FrameFormat, frame: bytearray, colours: Colours, input_shape: Shape
) -> npt.NDArray[np.uint8]:
    return fit_fast(frame_format.picture(frame, least_size_for(input_shape)), input_shape, colours)


def _fit_one(picture_CHW: npt.NDArray[np.uint8], colours: Colours, input_shape: Shape) -> npt.NDArray[np.uint8]:
    return fit_array(picture_CHW[None], input_shape, colours)[0]


def _read_file(path: Path, colours: Colours, input_shape: Shape) -> npt.NDArray[np.uint8]:
    # Opening a pipe would block until it has a writer.
    if not path.is_file() and path.exists():
        raise DataError(f"{path}: not a file; raw frames need --frames")
    return read_picture(path, input_shape, colours, fast=True)


def _unreadable(name: str, error: DataError) -> Item:
    def read(_: Shape, /) -> npt.NDArray[np.uint8]:
        raise error

    return Item(name, read)
