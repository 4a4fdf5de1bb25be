"""Labelled pictures in memory, their training and held-out split, and their indices among the fleet's classes."""

from collections.abc import Sequence
from dataclasses import dataclass, replace

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.class_names import composed
from bitfleet.protocol.errors import ExpectedError

Pictures = npt.NDArray[np.uint8]
Labels = npt.NDArray[np.int64]
Numbers = npt.NDArray[np.int64]
"""Zero-based indices of pictures in a set."""
Classes = int | tuple[str, ...] | None
"""The fleet's classes: their number, their names in order, or None."""


class DataError(ExpectedError):
    """Pictures or labels cannot be used. The message gives the file, the value and what was expected."""


class NoLabels(DataError):
    """A folder has neither class folders nor a table of labels."""


class UnusableLabels(DataError):
    """A file names pictures that are here, but does not give each one class."""


class EmptyTable(DataError):
    """A label file has no rows."""


class AbsentPictures(DataError):
    """A label file names only pictures that are not here."""


class OtherContent(DataError):
    """A file has something else than labels, such as a model's guesses or the pictures' sizes."""


class OnlyTestPictures(DataError):
    """Label files mark all pictures for testing."""


@dataclass(frozen=True)
class Dataset:
    """Pictures with their classes.

    Attributes:
        pictures_NCHW: uint8[N, C, H, W].
        labels_N: int64[N], indices into `class_names`.
        class_names: all of the fleet's classes, including those with no local picture.
        skipped: a message for each unusable picture.
        notes: other messages for the user, for example that colours are discarded.
        folds_N: each picture's fold (`datasets.groups`); None if folds follow from the pixels.
    """

    pictures_NCHW: Pictures
    labels_N: Labels
    class_names: tuple[str, ...]
    skipped: tuple[str, ...] = ()
    notes: tuple[str, ...] = ()
    folds_N: Numbers | None = None

    def __len__(self) -> int:
        return len(self.labels_N)

    def take(self, indices: Numbers) -> "Dataset":
        """The pictures at `indices`, in that order."""
        folds_N = None if self.folds_N is None else self.folds_N[indices]
        return replace(
            self, pictures_NCHW=self.pictures_NCHW[indices], labels_N=self.labels_N[indices], folds_N=folds_N
        )

    @property
    def counts(self) -> tuple[int, ...]:
        return tuple(np.bincount(self.labels_N, minlength=len(self.class_names)).tolist())


def split(dataset: Dataset, held_out: float, seed: int) -> tuple[Dataset, Dataset]:
    """Return copies of the training and held-out sets (see `split_numbers`)."""
    training_N, held_out_N = split_numbers(dataset, held_out, seed)
    return dataset.take(training_N), dataset.take(held_out_N)


def split_numbers(dataset: Dataset, held_out: float, seed: int) -> tuple[Numbers, Numbers]:
    """Return the indices of the training and held-out pictures, each in the original order.

    Of a class with n pictures, ⌊n·held_out⌋ are held out, so a small class keeps its pictures for training. The same
    seed gives the same split. Raises DataError unless 0 ≤ held_out < 1.
    """
    if not 0 <= held_out < 1:
        raise DataError(f"validation fraction {held_out}: expected 0 to below 1")
    rng = np.random.default_rng(seed)
    kept_back = np.zeros(len(dataset), dtype=bool)
    for label in range(len(dataset.class_names)):
        members = np.flatnonzero(dataset.labels_N == label)
        kept_back[rng.permutation(members)[: int(len(members) * held_out)]] = True
    return np.flatnonzero(~kept_back), np.flatnonzero(kept_back)


def index_names(found: Sequence[str], classes: Classes, source: str) -> tuple[tuple[str, ...], dict[str, int]]:
    """Return the fleet's class names, and the index of each of the distinct local names in `found`.

    If `classes` lists names, each local name is looked up. If it is a count, numeric names below it are their own
    index, and a complete set of other names is numbered in sorted order. If it is None, sorted order is used.

    Raises DataError, naming `source`, if a name is not one of the fleet's classes.
    """
    names = sorted(found)
    if isinstance(classes, tuple):
        spelled = list(map(composed, classes))
        unknown = [name for name in names if composed(name) not in spelled]
        if unknown:
            raise DataError(f"{source}: class {unknown[0]!r} is not one of the fleet's: {', '.join(classes)}")
        return classes, {name: spelled.index(composed(name)) for name in names}
    if classes is None or (len(names) == classes and not _are_numbers(names, classes)):
        return tuple(names), {name: index for index, name in enumerate(names)}
    if _are_numbers(names, classes):
        return tuple(map(str, range(classes))), {name: int(name) for name in names}
    raise DataError(
        f"{source}: classes {', '.join(names)} of a fleet with {classes}: expected all of them, names from 0 to"
        f" {classes - 1}, or the fleet's class names in the configuration"
    )


def check_labels(labels_N: Labels, classes: Classes, source: str) -> tuple[str, ...]:
    """Return the class names for labels that are already indices.

    Raises:
        DataError: a label is out of range.
    """
    low = int(labels_N.min())
    high = int(labels_N.max())
    count = high + 1 if classes is None else classes if isinstance(classes, int) else len(classes)
    if low < 0 or high >= count:
        raise DataError(f"{source}: labels from {low} to {high}, expected 0 to {count - 1}")
    return classes if isinstance(classes, tuple) else tuple(map(str, range(count)))


def _are_numbers(names: Sequence[str], classes: int) -> bool:
    return all(name.isascii() and name.isdigit() and int(name) < classes for name in names)
