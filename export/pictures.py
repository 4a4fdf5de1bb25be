"""Pictures to check a model on: training data in the formats that devices read, or synthetic ones.

`datasets` does the reading, so that equal files give equal pixels and class numbers everywhere. Unlike for training,
labels may be missing.
"""

from dataclasses import dataclass, field
from math import prod
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.common.progress import Progress, ignore
from bitfleet.datasets.array_files import has_idx
from bitfleet.datasets.class_folders import ANY_CLASS, KnownClasses, pictures_of
from bitfleet.datasets.dataset import DataError, Labels, NoLabels, OtherContent
from bitfleet.datasets.fit import fit_array
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import LabelledPictures, StoredFiles, class_names
from bitfleet.export.arithmetic import UInt8
from bitfleet.export.errors import ExportError
from bitfleet.protocol.classifier.class_names import match
from bitfleet.protocol.model.architecture import Architecture, Shape

SYNTHETIC_COUNT: Final = 64
MAX_PICTURES: Final = 100_000
"""More pictures would not make a check more reliable."""
MAX_BYTES: Final = 1 << 29
"""The memory limit for pictures, 3,500 at 3×224×224. Each export process holds a copy."""


@dataclass(frozen=True, slots=True)
class Pictures:
    """Pictures to check a model on.

    Attributes:
        pictures_NCHW: uint8[N, C, H, W].
        labels_N: their classes, if known.
        source: where they come from, with the notes.
        names_N: their class names in the source, if any.
        notes: warnings for the user.
    """

    pictures_NCHW: UInt8 = field(repr=False)
    labels_N: npt.NDArray[np.int64] | None = field(repr=False)
    source: str
    names_N: npt.NDArray[np.str_] | None = field(default=None, repr=False)
    notes: tuple[str, ...] = ()


def chosen(
    source: Path | None, architecture: Architecture, progress: Progress = ignore, names: tuple[str, ...] | None = None
) -> Pictures:
    """Load pictures from `source`, or generate synthetic ones if it is None.

    Raises:
        ExportError: the source has no usable pictures.
    """
    if source is None:
        return synthetic(architecture)
    return load_pictures(source, architecture, progress=progress, names=names)


def resized(pictures_NCHW: UInt8, input_shape: Shape) -> UInt8:
    """Scale pictures that a network reads to the input size of one of its rungs."""
    return fit_array(pictures_NCHW, tuple(input_shape))


def names_of_folders(source: Path, classes: int) -> tuple[str, ...] | None:
    """Return the class names if `source` has a folder for every class."""
    return class_names(source, classes) if source.is_dir() and not has_idx(source) else None


def synthetic(architecture: Architecture) -> Pictures:
    """Generate a fixed set of pictures from noisy 4×4 blocks, so that filters have edges to respond to."""
    rng = np.random.default_rng(0)
    channels, height, width = architecture.input_shape
    coarse = rng.integers(0, 192, (SYNTHETIC_COUNT, channels, -(-height // 4), -(-width // 4)), dtype=np.uint8)
    blocks = coarse.repeat(4, axis=2).repeat(4, axis=3)[:, :, :height, :width]
    noise = rng.integers(0, 64, blocks.shape, dtype=np.uint8)
    return Pictures(blocks + noise, None, f"{SYNTHETIC_COUNT} synthetic pictures")


def load_pictures(
    source: Path,
    architecture: Architecture,
    most: int = MAX_PICTURES,
    progress: Progress = ignore,
    names: tuple[str, ...] | None = None,
) -> Pictures:
    """Read pictures and convert them to the network's channels and size, with the same code as on devices.

    Args:
        source: a folder of pictures or of class folders, an .npz archive or a folder of IDX files. If the data set is
        split, its held-out part is used.
        architecture: the network.
        most: the maximum number of pictures, sampled with the same fraction of each class.
        progress: called after each picture.
        names: the ordered class names of a network with spare outputs; empty if they are not known yet. If it is
            None, a folder must contain every class of the network.

    Raises:
        ExportError: the source has no usable pictures.
    """
    shape = architecture.input_shape
    known = () if names is None else names or ANY_CLASS
    try:
        found = _open(source, known)
        read = found.read(shape, min(most, MAX_PICTURES, max(1, MAX_BYTES // prod(shape))), progress)
        labels_N, unrated = _labels(found, architecture.classes, names)
    except DataError as error:
        raise ExportError(str(error)) from error
    skipped = read.skipped and (f"without {len(read.skipped)} that cannot be read, the first: {read.skipped[0]}",)
    notes = (*skipped, *read.notes, *unrated)
    names_N = None
    if found.labels_N is not None and found.class_names:
        names_N = np.array(found.class_names)[found.labels_N[read.numbers_N]]
    labels_N = None if labels_N is None else labels_N[read.numbers_N]
    return Pictures(read.pictures_NCHW, labels_N, "; ".join((str(source), *notes)), names_N, notes)


def _open(source: Path, known: KnownClasses) -> LabelledPictures:
    try:
        return open_source(source, held_out=True, known=known)
    except (NoLabels, OtherContent):
        if not (paths := list(pictures_of(source))):
            raise
        return LabelledPictures(source, StoredFiles(paths), None)


def _labels(
    found: LabelledPictures, classes: int, names: tuple[str, ...] | None
) -> tuple[Labels | None, tuple[str, ...]]:
    """Return the pictures' labels, or None and a note if the folders cover only some of the network's classes.

    In that case the class numbers are unknown. Numeric labels that do not fit the network raise DataError.
    """
    if found.labels_N is None:
        return None, ()
    if names is not None and found.class_names:
        matched = match(tuple(found.class_names), names)
        if not names or matched.unknown:
            return None, tuple(
                f"not evaluated: the model has no class {name!r}" for name in matched.unknown[:1] if names
            )
        return np.array([matched.index[name] for name in found.class_names])[found.labels_N], ()
    try:
        return found.indexed(classes)[1], ()
    except DataError as error:
        if not found.class_names:
            raise
        return None, (f"not evaluated: {error}",)
