"""The pictures that a model is timed with. The kernels skip zeros, so the time depends a little on what they show."""

from contextlib import suppress
from pathlib import Path
from typing import Final

import numpy as np

from edge.data import DataError
from edge.data.dataset import _OnlyTestPictures
from edge.data.load import open_source
from edge.inference.session import Pictures
from protocol.model.architecture import Shape

PICTURES: Final = 8


def pictures_for(shape: Shape, source: Path | None = None) -> Pictures:
    """Return a few pictures of a source as uint8[N, C, H, W], or noise without one. Raises DataError."""
    if source is None:
        return np.random.default_rng(0).integers(0, 256, (1, *shape), dtype=np.uint8)
    try:
        found = open_source(source)
    except _OnlyTestPictures:
        found = open_source(source, held_out=True)
    return found.read(shape, PICTURES).pictures_NCHW


def pictures_or_noise(shape: Shape, source: Path | None) -> Pictures:
    """Like `pictures_for`, for a device whose folder may still be empty."""
    with suppress(DataError, OSError):
        return pictures_for(shape, source)
    return pictures_for(shape)


def batches_of(pictures_NCHW: Pictures, batch: int) -> list[Pictures]:
    """Divide pictures into batches, and repeat pictures to fill the last."""
    count = len(pictures_NCHW)
    return [pictures_NCHW[np.arange(first, first + batch) % count] for first in range(0, count, batch)]
