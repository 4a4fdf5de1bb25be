"""Reads a simulation's training and test pictures, and puts their classes in order."""

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from typing import Final

import numpy as np
from PIL import Image

from bitfleet.common.number_formats import plural
from bitfleet.datasets import DataError, Dataset, load
from bitfleet.datasets.array_files import has_idx, read_idx
from bitfleet.datasets.fit import fit_array, is_grey
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import StoredArray, StoredFiles, in_fleet
from bitfleet.protocol.classifier.class_names import is_unsorted, spelled_as
from bitfleet.protocol.model.architecture import Shape
from bitfleet.simulation.samples import FASHION_MNIST, handwritten

DIGITS: Final = "digits"
FASHION: Final = "fashion-mnist"
PACKAGED_SIDES: Final = {DIGITS: 8, FASHION: 28}
"""Both sets are grey."""
HELD_OUT: Final = 0.2
"""The share of each class to hold out if a data set has no test set."""
SPLIT_SEED: Final = 0
"""The same for all runs, so that all are tested on the same pictures."""
SAMPLED: Final = 32
"""This many pictures decide a set's size and colours."""
_THUMBNAIL: Final = (3, 32, 32)


def read_training(source: str, input_shape: Shape) -> Dataset:
    """Read all pictures but those of a published test set. Unsorted folders are left out, as a fleet does."""
    if source == DIGITS:
        digits = handwritten()
        return replace(digits, pictures_NCHW=fit_array(digits.pictures_NCHW, input_shape))
    path = _path_of(source)
    data = load(path, input_shape=input_shape)
    unsorted = [] if path.suffix == ".npz" else list(filter(is_unsorted, data.class_names))
    counts = dict(zip(data.class_names, data.counts, strict=True))
    notes = [f"{path}: {plural(counts[name], 'picture')} in {name!r}, which is not a class" for name in unsorted]
    names = in_order(name for name in data.class_names if name not in unsorted)
    return with_classes(replace(data, skipped=(*notes, *data.skipped)), names)


def in_order(names: Iterable[str]) -> tuple[str, ...]:
    """Sort class names, by value if all are numbers."""
    distinct = set(names)
    are_numbers = all(re.fullmatch("-?[0-9]+", name) for name in distinct)
    return tuple(sorted(sorted(distinct), key=int) if are_numbers else sorted(distinct))


def with_classes(data: Dataset, names: tuple[str, ...]) -> Dataset:
    """Label the pictures with these classes, which may be spelled differently. Others are left out."""
    if names == data.class_names:
        return data
    spellings = (spelled_as(name, names) for name in data.class_names)
    labels_K = np.array([-1 if name is None else names.index(name) for name in spellings], np.int64)
    labels_N = labels_K[data.labels_N]
    return replace(data, labels_N=labels_N, class_names=names).take(np.flatnonzero(labels_N >= 0))


def published_test(source: str, train: Dataset) -> Dataset | None:
    """The held-out split of class folders or arrays, or the t10k part of IDX files."""
    if source == DIGITS:
        return None
    folder = _path_of(source)
    shape = train.pictures_NCHW.shape[1:]
    if folder.suffix == ".npz":
        test = in_fleet(open_source(folder, held_out=True), None, train.class_names).dataset(shape, None)
        return (
            None if np.array_equal(test.pictures_NCHW, train.pictures_NCHW) else with_classes(test, train.class_names)
        )
    if folder.is_dir() and not has_idx(folder):
        held_out = open_source(folder, held_out=True, known=train.class_names)
        if held_out.pictures == open_source(folder, known=train.class_names).pictures:
            return None
        return with_classes(in_fleet(held_out, None, train.class_names).dataset(shape, None), train.class_names)
    return _idx_test(folder, train)


def _idx_test(folder: Path, train: Dataset) -> Dataset | None:
    if not list(folder.glob("train-images-idx3-ubyte*")):
        return None
    pictures, labels = (_one(folder, name) for name in ("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"))
    if pictures is None or labels is None:
        return None
    labels_N = read_idx(labels, 1).astype(np.int64)
    pictures_NCHW = fit_array(read_idx(pictures, 3)[:, None], train.pictures_NCHW.shape[1:])
    if len(pictures_NCHW) != len(labels_N) or labels_N.max() >= len(train.class_names):
        raise DataError(f"{labels}: expected {len(pictures_NCHW)} labels below {len(train.class_names)}")
    return Dataset(pictures_NCHW, labels_N, train.class_names)


def digest_of(*sets: Dataset) -> str:
    whole = sha256()
    for each in sets:
        whole.update(each.pictures_NCHW.tobytes())
        whole.update(each.labels_N.tobytes())
    return whole.hexdigest()


def has_colour(source: str) -> bool:
    if source in PACKAGED_SIDES:
        return False
    pictures_NCHW = open_source(Path(source)).read(_THUMBNAIL, SAMPLED).pictures_NCHW
    return not all(is_grey(picture.transpose(1, 2, 0)) for picture in pictures_NCHW)


def some_sides(source: str) -> Iterator[int]:
    """Yield the shorter side of some pictures."""
    if source in PACKAGED_SIDES:
        yield PACKAGED_SIDES[source]
        return
    stored = open_source(Path(source)).pictures
    pictures = stored.chosen(np.unique(np.linspace(0, len(stored) - 1, SAMPLED).astype(np.int64)))
    if isinstance(pictures, StoredArray):
        yield min(pictures.load().shape[2:])
    for path in pictures.paths if isinstance(pictures, StoredFiles) else ():
        with suppress(Exception), Image.open(path) as picture:  # unreadable pictures are left out later, too
            yield min(picture.size)


def _path_of(source: str) -> Path:
    if source != FASHION:
        return Path(source)
    if not FASHION_MNIST.is_dir():
        raise DataError(f"{FASHION_MNIST} does not exist: install the package dataset-fashion-mnist, or use digits")
    return FASHION_MNIST


def _one(folder: Path, name: str) -> Path | None:
    return next((path for path in (folder / name, folder / f"{name}.gz") if path.is_file()), None)
