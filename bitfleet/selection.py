"""Choose the pictures that a model is evaluated on: those of its classes that it has not learned from."""

import json
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.common.number_formats import plural
from bitfleet.common.progress import ignore
from bitfleet.datasets.class_folders import HELD_OUT
from bitfleet.datasets.dataset import DataError, Numbers, OnlyTestPictures
from bitfleet.datasets.fit import Colours
from bitfleet.datasets.label_columns import split_in
from bitfleet.datasets.load import open_source
from bitfleet.datasets.picture_file import read_picture
from bitfleet.datasets.source import LabelledPictures, Stored, StoredFiles
from bitfleet.datasets.test_split import checksum_of
from bitfleet.edge.inference.sources import Item
from bitfleet.evaluation import Evaluation, Prediction
from bitfleet.protocol.classifier.class_names import listed, match, positions, quoted
from bitfleet.protocol.classifier.metadata import LEARNED_ACCURACY
from bitfleet.protocol.model.architecture import InputShape, Levels, Shape

THUMBNAIL: Final = (3, 24, 24)
COPY_RMS: Final = 1.0
COPY_LARGEST: Final = 8
"""Copies differ by at most these many levels in their thumbnails. Frames of a still scene differ by little more."""
BLOCK: Final = 1024
"""How many thumbnails are compared at a time."""

Thumbnails = npt.NDArray[np.float32]


@dataclass(frozen=True)
class Splits:
    """The pictures to evaluate on, and those of the same source to learn from. None if it is not split."""

    test: LabelledPictures
    training: LabelledPictures | None
    has_test_split: bool = True


@dataclass(frozen=True)
class Selection:
    """Pictures of `stored`. `labels` has their numbers, and the model's names for their classes."""

    stored: Stored
    labels: dict[int, str]
    notes: tuple[str, ...]

    def items(self) -> Iterator[Item]:
        return map(self._item, self.labels)

    def _item(self, number: int) -> Item:
        def read(shape: Shape) -> npt.NDArray[np.uint8]:
            if isinstance(self.stored, StoredFiles):
                return read_picture(self.stored.paths[number], shape, fast=True)
            pictures_NCHW, reasons = self.stored.read(np.array([number]), shape, Colours(), ignore)
            if reasons:
                raise DataError(reasons[number])
            return np.asarray(pictures_NCHW[0])

        return Item(self.stored.name_of(number), read, self.labels[number])


def open_splits(source: Path, known: Sequence[str] = ()) -> Splits:
    """Open a source's test split, or all of it if it has none, for a model with `known` classes. Raises DataError."""
    test = open_source(source, held_out=True, known=known)
    try:
        training = open_source(source, known=known)
    except OnlyTestPictures:
        return Splits(test, None)
    if test.state(None) != training.state(None):
        return Splits(test, training)
    return Splits(test, None, has_test_split=_is_called_test(source))


def _is_called_test(source: Path) -> bool:
    """Its only subfolder may have that name too. One of several may be a class, such as `valid`."""
    inside = [each for each in source.glob("[!.]*") if each.is_dir()]
    names = [source.resolve().stem, *(each.name for each in inside if len(inside) == 1)]
    return any(split_in(name) in HELD_OUT for name in names)


def evaluate_split(
    splits: Splits,
    classes: tuple[str, ...],
    predict: Callable[[Item], Prediction],
    progress: Callable[[str, float | None], object],
    levels: Levels | None,
) -> Evaluation:
    """Collect the predictions for the selected pictures. `predict` raises DataError for an unreadable one."""
    progress("choosing the test pictures", None)
    selection = select(splits, classes, levels)
    predictions = list[Prediction]()
    notes = list(selection.notes)
    for done, item in enumerate(selection.items(), 1):
        try:
            predictions.append(predict(item))
        except DataError as error:
            notes.append(str(error))
        progress("evaluating", done / len(selection.labels))
    if not predictions:
        raise DataError(f"{splits.test.source}: no test picture is readable; the last: {notes[-1]}")
    tested = {each.label for each in predictions}
    if untested := [name for name in classes if name not in tested]:
        notes.append(f"there is no test picture of {listed(untested)}")
    return Evaluation(classes, tuple(predictions), tuple(notes))


def select(splits: Splits, classes: tuple[str, ...], levels: Levels | None) -> Selection:
    """Leave out other classes than the model's, and copies of training pictures. Raises DataError if nothing stays."""
    found = _of_classes(splits.test, classes)
    if splits.training is None:
        return found
    shape = InputShape(THUMBNAIL, levels=levels)
    copies = _copies(found.stored, list(found.labels), splits.training.pictures.opened(), shape)
    if len(copies) == len(found.labels):
        raise DataError(f"{splits.test.source}: all test pictures are copies of training pictures: expected new ones")
    if not copies:
        return found
    note = f"copies of training pictures are left out: {len(copies):,}, such as {found.stored.name_of(min(copies))}"
    labels = {number: label for number, label in found.labels.items() if number not in copies}
    return replace(found, labels=labels, notes=(*found.notes, note))


def _of_classes(test: LabelledPictures, classes: tuple[str, ...]) -> Selection:
    if test.labels_N is None:
        raise DataError(f"{test.source}: its pictures have no labels: expected a class for each")
    numbers = test.labels_N.tolist()
    if test.class_names:
        names = tuple(test.class_names)
        known = {name: classes[at] for name, at in match(names, classes).index.items()}
        given = [names[number] for number in numbers]
    else:  # numbers are the model's outputs
        known = dict(zip(positions(len(classes)), classes, strict=True))
        given = list(map(str, numbers))
    labels = {number: known[name] for number, name in enumerate(given) if name in known}
    others = Counter(name for name in given if name not in known)
    if not labels:
        raise DataError(f"{test.source}: its test pictures are of {listed(list(others))}: expected {listed(classes)}")
    notes = [
        f"the model has no class {quoted(name)}: {plural(count, 'picture')} left out" for name, count in others.items()
    ]
    return Selection(test.pictures.opened(), labels, (*test.left_out, *notes))


def _copies(test: Stored, numbers: Sequence[int], training: Stored, shape: Shape) -> set[int]:
    """Find the test pictures that look the same as a training picture, also after it was saved again."""
    tested = list(_thumbnails(test, numbers, shape))
    found = set[int]()
    for _, learned_ML in _thumbnails(training, range(len(training)), shape):
        for numbers_N, tested_NL in tested:
            found.update(numbers_N[_have_copies(tested_NL, learned_ML)].tolist())
    return found


def _have_copies(tested_NL: Thumbnails, learned_ML: Thumbnails) -> npt.NDArray[np.bool_]:
    nearest_N = (np.square(learned_ML).sum(axis=1) - 2 * tested_NL @ learned_ML.T).argmin(axis=1)
    differences_NL = np.abs(tested_NL - learned_ML[nearest_N])
    is_close_N = np.square(differences_NL).mean(axis=1) <= COPY_RMS**2
    return np.asarray(is_close_N & (differences_NL.max(axis=1) <= COPY_LARGEST))


def _thumbnails(stored: Stored, numbers: Sequence[int], shape: Shape) -> Iterator[tuple[Numbers, Thumbnails]]:
    """Yield the numbers and thumbnails of the readable pictures, a block at a time."""
    for start in range(0, len(numbers), BLOCK):
        block_N = np.array(numbers[start : start + BLOCK])
        pictures_NCHW, reasons = stored.read(block_N, shape, Colours(), ignore)
        if len(pictures_NCHW):
            centred_NL = pictures_NCHW.reshape(len(pictures_NCHW), -1).astype(np.float32) - 128
            yield block_N[~np.isin(block_N, list(reasons))], centred_NL


# --- Recognizing training pictures, wherever they are and whatever they are called ---
# A model's file has checksums of a sample of them, which say nothing about what a picture shows.

LEARNED_PICTURES: Final = "learned_pictures"
MOST_SAMPLED: Final = 500
"""Their checksums take 6 kB."""


def sample_facts(source: LabelledPictures) -> dict[str, str]:
    """Return the metadata for a model that has learned from this source."""
    if not isinstance(source.pictures, StoredFiles):
        return {}
    one_in = 1 + (len(source.pictures) - 1) // MOST_SAMPLED
    checksums = sorted(set(map(checksum_of, source.pictures.paths[::one_in])) - {""})
    return {LEARNED_PICTURES: json.dumps({"one_in": one_in, "checksums": checksums})}


def count_learned(facts: Mapping[str, str], source: LabelledPictures, names: Iterable[str]) -> int:
    """Estimate how many of these pictures of a source a model has learned from. 0 if its metadata does not say."""
    files = list(map(Path, names))
    with suppress(ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
        if LEARNED_PICTURES not in facts or not isinstance(
            source.pictures, StoredFiles
        ):  # only an unchanged source is recognized
            is_same = json.loads(facts["learned_from"])["digest"] == source.state(None).hex()
            return len(files) if is_same else 0
        stated = json.loads(facts[LEARNED_PICTURES])
        checksums = set(stated["checksums"])
        return min(len(files), int(stated["one_in"]) * sum(checksum_of(file) in checksums for file in files))
    return 0


def may_be_learned(facts: Mapping[str, str], splits: Splits) -> bool:
    """A fleet's file has no checksums of pictures, so only the source can mark its test pictures."""
    is_of_fleet = "fleet" in facts and LEARNED_ACCURACY not in facts and LEARNED_PICTURES not in facts
    return is_of_fleet and not splits.has_test_split
