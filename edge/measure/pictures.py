"""The pictures that a model is timed with, and the time that it takes to read them.

The kernels skip zeros, so a model's time depends a little on what the pictures show.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import islice
from pathlib import Path
from statistics import fmean
from typing import TYPE_CHECKING, Final

import numpy as np

from bitfleet.datasets import DataError
from bitfleet.datasets.class_folders import pictures_of
from bitfleet.datasets.dataset import NoLabels, OnlyTestPictures
from bitfleet.datasets.load import open_source
from bitfleet.edge.inference.session import Pictures
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.protocol.model.architecture import Shape

if TYPE_CHECKING:
    from bitfleet.datasets.source import LabelledPictures

PICTURES: Final = 8


def pictures_for(shape: Shape, source: Path | None = None) -> Pictures:
    """Return a few pictures of a source as uint8[N, C, H, W], or noise without one. Raises DataError."""
    if source is None:
        return np.random.default_rng(0).integers(0, 256, (1, *shape), dtype=np.uint8)
    return _open_pictures(source).read(shape, PICTURES).pictures_NCHW


def picture_files(source: Path | None) -> Sequence[Path]:
    """Return no files if a source cannot be read, or has all its pictures in one."""
    from bitfleet.datasets.source import StoredFiles  # noqa: PLC0415 (it loads Pillow)

    with suppress(DataError, OSError):
        if source and isinstance(pictures := _open_pictures(source).pictures, StoredFiles):
            return pictures.paths
    return ()


def _open_pictures(source: Path) -> "LabelledPictures":
    """A timing needs no labels, so a plain folder counts as one class."""
    from bitfleet.datasets.source import LabelledPictures, StoredFiles  # noqa: PLC0415 (it loads Pillow)

    try:
        return open_source(source)
    except OnlyTestPictures:
        return open_source(source, held_out=True)
    except NoLabels:
        if not (files := list(islice(pictures_of(source), PICTURES))):
            raise
        return LabelledPictures(source=source, pictures=StoredFiles(files), labels_N=np.zeros(len(files), np.int64))


def pictures_or_noise(shape: Shape, source: Path | None) -> Pictures:
    """Like `pictures_for`, for a device whose folder may still be empty."""
    with suppress(DataError, OSError):
        return pictures_for(shape, source)
    return pictures_for(shape)


def batches_of(pictures_NCHW: Pictures, batch: int) -> list[Pictures]:
    """Divide pictures into batches, and repeat pictures to fill the last."""
    count = len(pictures_NCHW)
    return [pictures_NCHW[np.arange(first, first + batch) % count] for first in range(0, count, batch)]


TIMED_FILES: Final = 8
READING_PATIENCE_S: Final = 0.25
"""Large pictures on a small board stop the timing early. Their times differ relatively little."""


def time_reading(files: Sequence[Path], shape: Shape) -> float:
    """Return the mean processor time in ms of a few evenly spread files, or 0 if none of them is readable."""
    from bitfleet.datasets.picture_file import read_picture  # noqa: PLC0415 (it loads Pillow)

    times_s: list[float] = []
    for file in files[:: max(1, len(files) // TIMED_FILES)][:TIMED_FILES]:
        began_s = time.thread_time()
        with suppress(DataError):
            read_picture(file, shape, fast=True)
            times_s.append(time.thread_time() - began_s)
        if sum(times_s) > READING_PATIENCE_S:
            break
    return MS_PER_S * fmean(times_s[1:] or times_s or [0.0])  # the first also loads the decoder
