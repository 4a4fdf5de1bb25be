"""The labelled pictures of a source. They are listed and selected first, and only then decoded into an array."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from hashlib import blake2b, sha256
from math import inf, prod
from pathlib import Path
from typing import Final, Protocol

import numpy as np
import numpy.typing as npt

from bitfleet.common.number_formats import plural
from bitfleet.common.progress import Progress, ignore
from bitfleet.datasets import captures, stored_folds
from bitfleet.datasets.class_folders import KnownClasses
from bitfleet.datasets.dataset import (
    Classes,
    DataError,
    Dataset,
    Labels,
    NoLabels,
    Numbers,
    Pictures,
    check_labels,
    index_names,
)
from bitfleet.datasets.fit import Colours, fit_array, mode_for
from bitfleet.datasets.groups import Groups, groups_of
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.datasets.parallel import decoded
from bitfleet.datasets.picture_file import memory_limit_bytes, read_picture
from bitfleet.datasets.stamps import STAMP_BYTES, stamps_of
from bitfleet.protocol.classifier.class_names import ask_about_unknown, match, quoted
from bitfleet.protocol.model.architecture import Shape

Reasons = dict[int, str]
"""The error for each unreadable picture, by index."""

MEMORY_SHARE: Final = 4
"""Pictures use at most a quarter of the memory. On a small board, the trainer needs the rest."""
ANY_SHAPE: Final = (1, 32, 32)
"""The shape used to test whether a picture is readable."""
_BLOCK: Final = 256
"""How many pictures of an array are converted at a time."""
_QUICK_BYTES: Final = 1 << 26
"""An archive up to this size is read within a second or two."""
_GROUPED: Final = b"groups 2"
"""Change this with the rules in `groups`, so that stored sums with other folds are replaced."""


def max_pictures(input_shape: Shape) -> int:
    """How many pictures of this shape may be held in memory at once."""
    return max(1, memory_limit_bytes() // MEMORY_SHARE // prod(input_shape))


class Stored(Protocol):
    """Undecoded pictures, indexed from 0."""

    def __len__(self) -> int: ...

    def chosen(self, numbers_N: Numbers) -> "Stored":
        """Return only the pictures with these indices, in the given order."""
        ...

    def read(
        self, numbers_N: Numbers, input_shape: Shape, colours: Colours, progress: Progress
    ) -> tuple[Pictures, Reasons]:
        """Return the readable pictures as uint8[N, C, H, W], and errors for the rest. A bad source raises DataError."""
        ...

    def unreadable(self, within_s: float, input_shape: Shape, colours: Colours, progress: Progress) -> Reasons:
        """Try pictures from across the source until time runs out, and return the errors."""
        ...

    def opened(self) -> "Stored":
        """Prepare for reading a few pictures at a time, by loading a single-file source now. Raises DataError."""
        ...

    def stamps(self) -> list[bytes]:
        """Return `STAMP_BYTES` per picture, which change with its file. No picture is opened."""
        ...

    def name_of(self, number: int) -> str:
        """Return a picture's name for messages."""
        ...


@dataclass(frozen=True)
class StoredFiles:
    """Pictures stored one per file. `fast` is as in `read_picture`."""

    paths: Sequence[Path]
    fast: bool = field(default=False, kw_only=True)

    def __len__(self) -> int:
        return len(self.paths)

    def chosen(self, numbers_N: Numbers) -> "StoredFiles":
        return StoredFiles([self.paths[number] for number in numbers_N.tolist()])

    def read(
        self, numbers_N: Numbers, input_shape: Shape, colours: Colours, progress: Progress
    ) -> tuple[Pictures, Reasons]:
        mode_for(input_shape)
        pictures_NCHW = np.empty((len(numbers_N), *input_shape), np.uint8)
        reasons = Reasons()
        paths = (self.paths[number] for number in numbers_N.tolist())
        read = partial(_read, input_shape, fast=self.fast)
        for done, (found, counted) in enumerate(decoded(read, paths, input_shape)):
            if isinstance(found, str):
                reasons[int(numbers_N[done])] = found
            else:
                pictures_NCHW[done - len(reasons)] = found
            colours.lost = colours.lost + counted.lost
            colours.missing = colours.missing + counted.missing
            progress(done + 1, len(numbers_N))
        return pictures_NCHW[: len(numbers_N) - len(reasons)], reasons

    def unreadable(self, within_s: float, input_shape: Shape, colours: Colours, progress: Progress) -> Reasons:
        reasons = Reasons()
        end_s = time.monotonic() + within_s
        for done, number in enumerate(np.random.default_rng(0).permutation(len(self)).tolist()):
            if time.monotonic() > end_s:
                break
            try:
                read_picture(self.paths[number], input_shape, colours)
            except DataError as error:
                reasons[number] = str(error)
            progress(done + 1, len(self))
        return dict(sorted(reasons.items()))

    def opened(self) -> "StoredFiles":
        return self

    def stamps(self) -> list[bytes]:
        return stamps_of(self.paths)

    def name_of(self, number: int) -> str:
        return str(self.paths[number])


@dataclass(frozen=True)
class StampedFiles(StoredFiles):
    """Files whose stamps are read only once, and so do not show later changes."""

    @cached_property
    def _stamps(self) -> list[bytes]:
        return super().stamps()

    def stamps(self) -> list[bytes]:
        return self._stamps


@dataclass(frozen=True)
class ScannedFiles(StampedFiles):
    """The files of a scan. Those in `passed_N` were in the last scan, and are not decoded again."""

    passed_N: npt.NDArray[np.uint64]
    failed: Reasons = field(default_factory=dict)

    @property
    def keys_N(self) -> npt.NDArray[np.uint64]:
        return np.frombuffer(b"".join(self._stamps), np.uint64)[::2]

    def unreadable(self, within_s: float, input_shape: Shape, colours: Colours, progress: Progress) -> Reasons:
        new_M = np.flatnonzero(~np.isin(self.keys_N, self.passed_N))
        reasons = self.chosen(new_M).unreadable(within_s, input_shape, colours, progress)
        self.failed.update({int(new_M[at]): reason for at, reason in reasons.items()})
        return self.failed


@dataclass(frozen=True)
class StoredArray:
    """Equally sized pictures in one file. `load` returns them all as uint8[N, C, H, W].

    `files` lists that file first, followed by others that identify the pictures. If only some pictures were chosen,
    `numbers_N` holds their indices in the file.
    """

    count: int
    file_bytes: int
    load: Callable[[], Pictures]
    files: tuple[Path, ...] = ()
    numbers_N: Numbers | None = None

    def __len__(self) -> int:
        return self.count

    def chosen(self, numbers_N: Numbers) -> "StoredArray":
        chosen_N = numbers_N if self.numbers_N is None else self.numbers_N[numbers_N]
        return StoredArray(
            len(numbers_N), self.file_bytes, lambda: self.load()[numbers_N], self.files, numbers_N=chosen_N
        )

    def read(
        self, numbers_N: Numbers, input_shape: Shape, colours: Colours, progress: Progress
    ) -> tuple[Pictures, Reasons]:
        stored_NCHW = self.load()
        if stored_NCHW.shape == (len(numbers_N), *input_shape):
            return stored_NCHW, {}
        pictures_NCHW = np.empty((len(numbers_N), *input_shape), np.uint8)
        for start in range(0, len(numbers_N), _BLOCK):
            block = slice(start, start + _BLOCK)
            pictures_NCHW[block] = fit_array(stored_NCHW[numbers_N[block]], input_shape, colours)
            progress(min(start + _BLOCK, len(numbers_N)), len(numbers_N))
        return pictures_NCHW, {}

    def unreadable(self, within_s: float, input_shape: Shape, colours: Colours, progress: Progress) -> Reasons:
        if within_s == inf:
            self.read(np.arange(self.count), input_shape, colours, progress)
        elif self.file_bytes <= _QUICK_BYTES:
            self.load()
        return {}

    def opened(self) -> "StoredArray":
        pictures_NCHW = self.load()
        return replace(self, load=lambda: pictures_NCHW)

    def stamps(self) -> list[bytes]:
        numbers_N = self._numbers()
        files = b"".join(stamps_of(self.files))
        return [blake2b(b"%s %d" % (files, number), digest_size=STAMP_BYTES).digest() for number in numbers_N.tolist()]

    def name_of(self, number: int) -> str:
        return f"{self.files[0] if self.files else 'picture'}[{self._numbers()[number]}]"

    def _numbers(self) -> Numbers:
        return np.arange(self.count) if self.numbers_N is None else self.numbers_N


def _read(input_shape: Shape, path: Path, *, fast: bool) -> tuple[Pictures | str, Colours]:
    """Return a picture or why it is unreadable, with a count that no other thread changes."""
    colours = Colours()
    try:
        return read_picture(path, input_shape, colours, fast=fast), colours
    except DataError as error:
        return str(error), colours


def source_state(names: Sequence[str], stamps: bytes, labels_N: Labels | None, *, are_files: bool) -> bytes:
    whole = sha256("\0".join(names).encode(errors="surrogateescape"))
    whole.update(stamps)
    whole.update(_GROUPED if are_files else b"")
    whole.update(b"" if labels_N is None else labels_N.tobytes())
    return whole.digest()


def describe_classes(names: Sequence[str], labels_N: Labels) -> str:
    counts = np.bincount(labels_N, minlength=len(names)).tolist()
    classes = ", ".join(f"{quoted(name)} {count:,}" for name, count in zip(names, counts, strict=True))
    return f"{plural(len(labels_N), 'picture')}: {classes}"


@dataclass(frozen=True)
class Chosen:
    """Decoded pictures of a source.

    Attributes:
        pictures_NCHW: uint8[N, C, H, W].
        numbers_N: their indices in the source.
        skipped: a message for each unreadable picture.
        notes: other messages for the user.
    """

    pictures_NCHW: Pictures
    numbers_N: Numbers
    skipped: tuple[str, ...]
    notes: tuple[str, ...]


@dataclass(frozen=True)
class LabelledPictures:
    """The contents of a source.

    Attributes:
        source: the file or folder.
        pictures: the undecoded pictures.
        labels_N: int64[N] indices into `class_names`, or the fleet's indices if that is empty; None if unlabelled.
        class_names: all classes, including those without a picture.
        left_out: messages about what was skipped.
        groups: set by `grouped` for picture files.
        remarks, follows_folders, doubts: how the source was read, as in `LabelledFiles`.
    """

    source: Path
    pictures: Stored
    labels_N: Labels | None
    class_names: Sequence[str] = ()
    left_out: Sequence[str] = ()
    groups: Groups | None = None
    remarks: Sequence[str] = ()
    follows_folders: bool = False
    doubts: Sequence[str] = ()

    def overview(self) -> list[str]:
        """Return a line with each class and its count, and the remarks. No picture is opened."""
        if self.labels_N is None or not self.class_names:
            return list(self.remarks)
        return [describe_classes(self.class_names, self.labels_N), *self.remarks]

    def grouped(self, folder: Path) -> "LabelledPictures":
        """Find the days, objects or visits of picture files. What takes long is cached in `folder`."""
        if self.labels_N is None or not isinstance(self.pictures, StoredFiles):
            return self
        return replace(self, groups=groups_of(self.pictures.paths, self.labels_N, folder / captures.LOOKS_FILE))

    def remember_folds(self, folder: Path) -> None:
        """Record the folds of `grouped` pictures, which a backbone is about to learn from. Raises OSError."""
        if self.groups and isinstance(self.pictures, StoredFiles):
            stored_folds.remember_folds(folder, self.pictures.paths, self.groups.folds_N)

    def assume_folds(self, folder: Path) -> None:
        """Like `remember_folds`, for a backbone that is fine-tuned already. A record that exists is kept."""
        if self.groups and isinstance(self.pictures, StoredFiles):
            stored_folds.assume_folds(folder, self.pictures.paths, self.groups.folds_N)

    def indexed(self, classes: Classes) -> tuple[tuple[str, ...], Labels]:
        """The fleet's class names, and the index of each picture's class among them.

        Raises:
            DataError: there are no labels, or some that are not the fleet's.
        """
        if self.labels_N is None:
            raise DataError(
                f"{self.source}: holds pictures, expected one of labels, y or another array of their classes too"
            )
        if not self.class_names:
            return check_labels(self.labels_N, classes, str(self.source)), self.labels_N
        names, index = index_names(self.class_names, classes, str(self.source))
        return names, np.array([index[name] for name in self.class_names])[self.labels_N]

    def state(self, classes: Classes) -> bytes:
        """32 bytes that change when a picture or its class is added, removed, renamed or replaced.

        `classes` may provide names for numeric labels. No picture is opened.
        """
        names = self.class_names or (classes if isinstance(classes, tuple) else ())
        stamps = b"".join(self.pictures.stamps())
        return source_state(names, stamps, self.labels_N, are_files=isinstance(self.pictures, StoredFiles))

    def dataset(self, input_shape: Shape, classes: Classes, progress: Progress = ignore) -> Dataset:
        """Load all readable pictures, or as many as fit in memory.

        Raises:
            DataError: no picture is readable, or the labels are not the fleet's.
        """
        names, labels_N = self.indexed(classes)
        read = self.read(input_shape, max_pictures(input_shape), progress)
        folds_N = self.groups.folds_N[read.numbers_N] if self.groups else None
        skipped = (*read.skipped, *self.left_out)
        return Dataset(read.pictures_NCHW, labels_N[read.numbers_N], names, skipped, read.notes, folds_N)

    def counted(
        self, classes: Classes, within_s: float = inf, progress: Progress = ignore, input_shape: Shape | None = None
    ) -> Dataset:
        """Return the labels without pixels, after spending up to `within_s` looking for unreadable pictures.

        With `input_shape`, the notes match those of `dataset`. Raises DataError like `dataset`.
        """
        names, labels_N = self.indexed(classes)
        colours = Colours()
        reasons = self.pictures.unreadable(within_s, input_shape or ANY_SHAPE, colours, progress)
        self._require_one(len(self.pictures), reasons)
        labels_N = labels_N[~np.isin(np.arange(len(labels_N)), list(reasons))]
        no_pixels = np.empty((len(labels_N), 0, 0, 0), np.uint8)
        notes = () if input_shape is None else self._notes(max_pictures(input_shape), colours)
        return Dataset(no_pixels, labels_N, names, (*reasons.values(), *self.left_out), notes)

    def read(self, input_shape: Shape, most: int, progress: Progress = ignore) -> Chosen:
        """Decode up to `most` pictures, sampled evenly across classes.

        Raises:
            DataError: none can be read.
        """
        numbers_N = self._spread(most)
        colours = Colours()
        pictures_NCHW, reasons = self.pictures.read(numbers_N, input_shape, colours, progress)
        self._require_one(len(numbers_N), reasons)
        readable_N = numbers_N[~np.isin(numbers_N, list(reasons))]
        return Chosen(pictures_NCHW, readable_N, tuple(reasons.values()), self._notes(most, colours))

    def _notes(self, most: int, colours: Colours) -> tuple[str, ...]:
        if len(self.pictures) <= most:
            return colours.notes
        return (f"{most:,} of {len(self.pictures):,} pictures, sampled evenly across classes", *colours.notes)

    def _require_one(self, tried: int, reasons: Reasons) -> None:
        if tried == len(reasons):
            first = next(iter(reasons.values()))
            raise DataError(f"{self.source}: none of {tried} files is a readable picture; the first: {first}")

    def _spread(self, most: int) -> Numbers:
        count = len(self.pictures)
        if count <= most:
            return np.arange(count)
        by_class_N = np.arange(count) if self.labels_N is None else np.argsort(self.labels_N, kind="stable")
        return np.sort(by_class_N[np.linspace(0, count - 1, most).astype(np.int64)])


def open_folder(folder: Path, *, held_out: bool = False, known: KnownClasses = ()) -> LabelledPictures:
    """Open the labelled pictures of a folder in sorted order, skipping hidden files.

    Raises:
        DataError: there are none.
    """
    found = labelled_files(folder, held_out=held_out, known=known)
    if not found.paths:
        expected = "expected one folder of pictures for each class, a table of labels, or IDX files"
        raise NoLabels("; ".join([f"{folder}: {expected}", *found.notes[:3], *found.remarks[:1]]))
    index = {name: index for index, name in enumerate(found.class_names)}
    labels_N = np.array([index[name] for name in found.labels], np.int64)
    return LabelledPictures(
        folder,
        StoredFiles(found.paths),
        labels_N,
        found.class_names,
        found.notes,
        remarks=found.remarks,
        follows_folders=found.follows_folders,
        doubts=found.doubts,
    )


def class_names(folder: Path, classes: int) -> tuple[str, ...] | None:
    """Derive the fleet's class names from class folders. Returns None if that is not possible."""
    try:
        return index_names(open_folder(folder).class_names, classes, str(folder))[0]
    except (DataError, OSError):
        return None


def in_fleet(found: LabelledPictures, classes: Classes, fleet: tuple[str, ...]) -> LabelledPictures:
    """Return the pictures that belong to one of the fleet's classes, labelled with the fleet's names.

    Args:
        found: the device's pictures.
        classes: the configured names for numeric labels. Without names, the numbers are the fleet's indices.
        fleet: the fleet's classes in order. If empty, `found` is returned unchanged.

    Raises:
        DataError: no local class clearly matches one of the fleet's, or a label is out of range.
    """
    if found.labels_N is None or not fleet:
        return found
    names = tuple(found.class_names)
    if not names:
        names = classes if isinstance(classes, tuple) else fleet
        check_labels(found.labels_N, names, str(found.source))
    index = match(names, fleet).index
    if not index:
        raise DataError(f"{found.source}: {ask_about_unknown(names, fleet)}")
    labels_N = np.array([index.get(name, -1) for name in names], np.int64)[found.labels_N]
    known_N = np.flatnonzero(labels_N >= 0)
    if len(known_N) == len(labels_N):
        return replace(found, labels_N=labels_N, class_names=fleet)
    counts = np.bincount(found.labels_N, minlength=len(names)).tolist()
    others = [
        f"{found.source}: {plural(count, 'picture')} of class {quoted(name)}, which the fleet does not have"
        for name, count in zip(names, counts, strict=True)
        if count and name not in index
    ]
    chosen = found.pictures.chosen(known_N)
    left_out = (*found.left_out, *others)
    return LabelledPictures(found.source, chosen, labels_N[known_N], fleet, left_out)
