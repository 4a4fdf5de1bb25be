"""The camera's pictures on disk. A label is the folder that a picture is in, and nothing else.

A class folder's name includes its question (`protocol.classifier.class_names`). Unlabelled pictures wait in the hidden
folder `.new`, which the agent skips, or in their question's folder there. File names start with a counter, because a
board's clock may be wrong.
"""

import os
import shutil
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from hashlib import sha256
from io import BytesIO
from pathlib import Path
from typing import Final

import numpy as np
from PIL import Image

from bitfleet.common.files.writing import sync_path, write_atomic
from bitfleet.datasets import DataError
from bitfleet.datasets.captures import FROM_CAMERA
from bitfleet.datasets.class_folders import NEW_PICTURES, SYSTEM, by_class, files_below, is_picture, is_unlabelled
from bitfleet.edge.camera.changes import LEVELS, SIDE
from bitfleet.edge.settings.camera import SYSTEM_PREFIXES
from bitfleet.protocol.classifier.class_names import (
    QUESTION_SEPARATOR,
    composed,
    qualified_name,
    quoted,
    simplified,
    spelled_as,
    split_question,
)
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.text import printable

RESERVED: Final = frozenset({UNKNOWN, "unavailable"})
"""Home Assistant gives these states a meaning."""
MAX_NAME: Final = 60
"""A file name has at most 255 bytes, and a letter at most four."""
MAX_WAITING: Final = 1000
"""Nobody labels more than this, and comparing them takes 5 MB."""
FREE_BYTES: Final = 1_000_000_000
FREE_SHARE: Final = 0.1
"""The smaller of the two stays free on the disk."""
BATCH_SHARE: Final = 0.05
"""When a limit is reached, this share of the waiting pictures is deleted, so that they are compared only rarely."""


class NoSpace(Exception):
    """A picture cannot be kept. The message says what to do."""


@dataclass(frozen=True, slots=True)
class Picture:
    """A picture file.

    Attributes:
        name: its path below the library's folder.
        label: its class folder; empty while it waits.
        question: what it was kept for.
        stamp: identifies its content, and stays the same when it is labelled.
        number: its counter; 0 if the camera did not take it.
        taken_at: its file's time.
    """

    name: str
    label: str
    question: str
    size: int
    stamp: str
    number: int
    taken_at: float = field(default=0.0, compare=False)

    @property
    def answer(self) -> str:
        """Its label, without the question."""
        return split_question(self.label)[1]

    @property
    def content(self) -> str:
        """The same for all copies of a picture that the camera took."""
        return f"{self.size}-{self.stamp.partition('-')[2]}" if self.number else self.stamp

    @property
    def place(self) -> str:
        """The folder of its label as that is spelled on disk, or the one in which it waits."""
        return self.name.partition("/")[0] if self.label else self.name.rpartition("/")[0]


class Library:
    """The pictures in one folder. Thread-safe. Raises DataError if the folder cannot hold class folders.

    Attributes:
        label_changes: increases whenever the labelled pictures change.
    """

    def __init__(self, folder: Path, keep_bytes: int) -> None:
        self.folder = folder
        self._keep_bytes = keep_bytes
        self._lock = threading.RLock()
        self._pictures: dict[str, Picture] = {}
        self._fleet_classes: tuple[str, ...] = ()
        self._last_number = self.label_changes = 0
        if folder.is_file():
            raise DataError(f"{folder}: a camera needs a folder for its pictures, not a file")
        with suppress(OSError):  # `add` reports a full disk
            (folder / NEW_PICTURES).mkdir(parents=True, exist_ok=True)
            for partial in (folder / NEW_PICTURES).rglob(".*.partial"):
                partial.unlink()
        self.scan()
        if nested := next((each for each in self.labelled() if _is_nested(each)), None):
            raise DataError(f"{folder}: a camera needs class folders directly in it, but it has {nested.name}")

    def scan(self) -> None:
        """Notice files that other programs have added, moved or deleted."""
        with self._lock:
            classes = by_class(filter(is_picture, files_below(self.folder)), known=self._fleet_classes)
            classes[""] = [f"{NEW_PICTURES}/{name}" for name in _waiting_files(self.folder / NEW_PICTURES)]
            found = (self._describe(name, label) for label, names in classes.items() for name in names)
            before = set(self.labelled())
            self._pictures = {each.name: each for each in found if each is not None}
            vars(self).pop("_ordered", None)
            self._last_number = max([self._last_number, *(each.number for each in self._pictures.values())])
            self.label_changes += before != set(self.labelled())

    def follow_fleet(self, classes: tuple[str, ...]) -> None:
        """Take the folders of the fleet's classes as those, even if they look like copies of cards."""
        if classes != self._fleet_classes:
            self._fleet_classes = classes
            self.scan()

    def _describe(self, name: str, label: str) -> Picture | None:
        try:
            found = (self.folder / name).stat()
        except OSError:
            return None
        place, _, file = name.rpartition("/")
        question = split_question(label)[0] if label else place.partition("/")[2]
        counted = FROM_CAMERA.fullmatch(file)
        stamp = file if counted else sha256(os.fsencode(f"{name} {found.st_size} {found.st_mtime_ns}")).hexdigest()
        return Picture(name, label, question, found.st_size, stamp, int(counted[1]) if counted else 0, found.st_mtime)

    def get(self, name: str) -> Picture | None:
        return self._pictures.get(name)

    def follow(self, names: Sequence[str]) -> list[Picture]:
        """Return the pictures that have these names, or had them before they were labelled."""
        with self._lock:
            moved = {name.rpartition("/")[2] for name in names if name not in self._pictures}
            found = list(filter(None, map(self.get, dict.fromkeys(names))))
            if moved:
                found += [each for each in self.all() if each.stamp in moved]
            return found

    def all(self, question: str | None = None) -> list[Picture]:
        """Return all pictures, or those of one question, oldest first."""
        with self._lock:
            return list(self._ordered.get(question if question is None else simplified(question), ()))

    def questions(self) -> list[str]:
        """Name the questions that have pictures."""
        with self._lock:
            return [each[0].question for key, each in self._ordered.items() if key is not None]

    @cached_property
    def _ordered(self) -> dict[str | None, list[Picture]]:
        """The page asks every second. `_changed` drops this."""
        every = sorted(self._pictures.values(), key=lambda each: each.number)
        found: dict[str | None, list[Picture]] = {None: every}
        for each in every:
            found.setdefault(simplified(each.question), []).append(each)
        return found

    def _changed(self, name: str, picture: Picture | None = None) -> None:
        vars(self).pop("_ordered", None)
        if picture is None:
            self._pictures.pop(name, None)
        else:
            self._pictures[name] = picture

    def waiting(self, question: str | None = None) -> list[Picture]:
        return [each for each in self.all(question) if not each.label]

    def labelled(self, question: str | None = None) -> list[Picture]:
        return [each for each in self.all(question) if each.label]

    def with_content(self, jpeg: bytes, question: str) -> list[Picture]:
        """Return the pictures of a question that were added with these bytes."""
        content = f"{len(jpeg)}{_ending(jpeg)}"
        return [each for each in self.all(question) if each.size == len(jpeg) and each.content == content]

    def add(
        self,
        jpeg: bytes,
        least_useful: Callable[[Sequence[Picture]], Iterable[Picture]],
        question: str = "",
        taken_at: float | None = None,
    ) -> Picture:
        """Store a picture. At a limit, waiting pictures are deleted in the order of `least_useful`. Raises NoSpace."""
        with self._lock:
            file = f"{self._last_number + 1:08}{_ending(jpeg)}"
            question = self._spelling_of(question)
            name = f"{self._place_of(question, '')}/{file}"
            try:
                self.folder.mkdir(parents=True, exist_ok=True)
                self._free_up(len(jpeg), least_useful)
                (self.folder / name).parent.mkdir(parents=True, exist_ok=True)
                write_atomic(self.folder / name, jpeg, mode=0o640)
                if taken_at is not None:
                    os.utime(self.folder / name, (taken_at, taken_at))
            except OSError as error:
                raise NoSpace(f"{self.folder}: {error.strerror}") from error
            self._last_number += 1
            taken_at = time.time() if taken_at is None else taken_at
            self._changed(name, Picture(name, "", question, len(jpeg), file, self._last_number, taken_at))
            return self._pictures[name]

    def has_space(self, size: int) -> bool:
        """Whether the disk can take this many bytes more. Raises OSError."""
        disk = shutil.disk_usage(self.folder)
        return disk.free - size >= min(FREE_BYTES, FREE_SHARE * disk.total)

    def _free_up(self, size: int, least_useful: Callable[[Sequence[Picture]], Iterable[Picture]]) -> None:
        if not self.has_space(size):
            raise NoSpace(f"the disk of {self.folder} is almost full: free up space")
        waiting = self.waiting()
        excess = size + sum(each.size for each in self._pictures.values()) - self._keep_bytes
        if excess > sum(each.size for each in waiting):
            raise NoSpace(f"labelled pictures fill keep_bytes = {self._keep_bytes:_}: raise it, or delete some")
        if excess <= 0 and len(waiting) < MAX_WAITING:
            return
        for count, picture in enumerate(least_useful(waiting), 1):
            self.delete([picture.name])
            excess -= picture.size
            if excess <= 0 and count >= BATCH_SHARE * len(waiting) and len(waiting) - count < MAX_WAITING:
                return

    def label(self, names: Iterable[str], answer: str, question: str | None = None) -> dict[str, str]:
        """Move pictures to a class folder or, if `answer` is empty, back to the waiting ones.

        They keep their question unless another is given. Returns the new name of each picture that still existed.
        Raises ValueError for an unusable answer, or OSError.
        """
        with self._lock:
            pictures = list(filter(None, map(self.get, dict.fromkeys(names))))
            moved = dict[str, str]()
            for asked in {each.question for each in pictures} or {""}:
                some = [each for each in pictures if each.question == asked]
                asked = self._spelling_of(asked if question is None else question)  # noqa: PLW2901
                moved |= self._move_all(some, asked, answer and self.label_for(asked, answer))
            return moved

    def _move_all(self, pictures: Sequence[Picture], question: str, label: str) -> dict[str, str]:
        place = self.folder / self._place_of(question, label)
        moved = {}
        place.mkdir(parents=True, exist_ok=True)
        try:
            for picture in pictures:
                if (name := self._move(picture, place)) is not None:
                    self._changed(name, replace(picture, name=name, label=label, question=question))
                    moved[picture.name] = name
            sync_path(place)
        finally:
            self.label_changes += 1
            self._remove_if_empty(place)
        return moved

    def _move(self, picture: Picture, place: Path) -> str | None:
        source = self.folder / picture.name
        target = place / source.name
        while target != source and os.path.lexists(target):
            target = target.with_stem(f"{target.stem}_")
        with suppress(FileNotFoundError):
            source.rename(target)
        self._changed(picture.name)
        if source.parent != place:
            self._remove_if_empty(source.parent)
        return target.relative_to(self.folder).as_posix() if target.exists() else None

    def delete(self, names: Iterable[str]) -> int:
        """Delete pictures, and return how many still existed. Raises OSError."""
        with self._lock:
            pictures = list(filter(None, map(self.get, set(names))))
            for picture in pictures:
                (self.folder / picture.name).unlink(missing_ok=True)
                self._changed(picture.name)
                self._remove_if_empty((self.folder / picture.name).parent)
                self.label_changes += bool(picture.label)
            return len(pictures)

    def _remove_if_empty(self, place: Path) -> None:
        if place.name != NEW_PICTURES:
            with suppress(OSError):
                place.rmdir()

    def label_for(self, question: str, answer: str) -> str:
        """Return the label of the existing class with this name, or else a new one. Raises ValueError."""
        labels = {each.answer: each.label for each in self.labelled(question)}
        existing = spelled_as(answer, list(labels))
        return labels[existing] if existing else qualified_name(self._spelling_of(question), class_name(answer))

    def _spelling_of(self, question: str) -> str:
        """Spell a question as its pictures do."""
        pictures = self.all(question)
        return composed(pictures[0].question if pictures else question)

    def _place_of(self, question: str, label: str) -> str:
        """Return the folder for a label, or for waiting pictures. One that exists may encode accents differently."""
        existing = (each.place for each in self.all(question) if each.label == label)
        return next(existing, "") or label or f"{NEW_PICTURES}/{question}".removesuffix("/")


def class_name(typed: str) -> str:
    """Check the name of a new class. Raises ValueError."""
    name = composed(" ".join(typed.split()))
    if not 0 < len(name) <= MAX_NAME or printable(name) != name:
        raise ValueError(f"A name must have 1 to {MAX_NAME} visible characters.")
    if "/" in name or "\\" in name or name.startswith("."):
        raise ValueError("A name becomes a folder, so it cannot contain a slash or start with a dot.")
    if QUESTION_SEPARATOR in name:
        raise ValueError(
            f"A name cannot contain {QUESTION_SEPARATOR!r}, which follows the question in a folder's name."
        )
    if name.lower() in RESERVED | SYSTEM or is_unlabelled(name):
        raise ValueError(f"The name {quoted(name)} is reserved. Choose another one.")
    return name


def _is_nested(picture: Picture) -> bool:
    return composed(picture.place) != picture.label


def _waiting_files(folder: Path) -> Iterator[str]:
    """Like `files_below`, but a question may be called like a system's folder, such as `Recycler`."""
    yield from files_below(folder)
    with suppress(OSError):
        for place in sorted(folder.iterdir()):
            if place.name.lower() in SYSTEM and not place.name.startswith(SYSTEM_PREFIXES):
                yield from (f"{place.name}/{name}" for name in files_below(place))


def _ending(jpeg: bytes) -> str:
    return f"-{sha256(jpeg).hexdigest()[:8]}.jpg"


# --- Copies of a picture ---
# Recognizes a picture that the library already has, so that it has only one label for each question.

COMPARED: Final = 16
WITHIN_S: Final = 3600.0
"""A frame is compared with this many pictures that were taken closest to it, at most this long before or after."""
BLOCK: Final = 4
BLOCK_NOISE, PIXEL_NOISE = LEVELS
"""Frames are the same picture if no pixel of their thumbnails, and no block of pixels, differs by more. Unlike in
`changes`, light counts. The history compresses a frame once more, which changes single pixels by up to 20 levels."""


def find_same(library: Library, jpeg: bytes, question: str, taken_at: float) -> Picture | None:
    """Return the picture that differs from a frame by no more than the sensor's noise, preferably a labelled one."""
    own = [each for each in library.all(question) if each.number and abs(each.taken_at - taken_at) <= WITHIN_S]
    closest = sorted(own, key=lambda each: abs(each.taken_at - taken_at))[:COMPARED]
    same = library.with_content(jpeg, question)
    wanted_HWC = _thumbnail(jpeg)
    for picture in closest:
        with suppress(OSError):
            if _is_noise(_thumbnail((library.folder / picture.name).read_bytes()) - wanted_HWC):
                same.append(picture)
    return min(same, key=lambda each: not each.label, default=None)


def _is_noise(difference_HWC: Float32) -> bool:
    blocks_HWC = difference_HWC.reshape(SIDE // BLOCK, BLOCK, SIDE // BLOCK, BLOCK, -1).mean(axis=(1, 3))
    return bool(np.abs(difference_HWC).max() <= PIXEL_NOISE and np.abs(blocks_HWC).max() <= BLOCK_NOISE)


def _thumbnail(jpeg: bytes) -> Float32:
    with Image.open(BytesIO(jpeg)) as picture:
        return np.asarray(picture.convert("RGB").resize((SIDE, SIDE), Image.Resampling.BOX), np.float32)


def with_copies(library: Library, pictures: Sequence[Picture]) -> list[Picture]:
    """Add the files that have the same content and question. Earlier releases stored one for each tap."""
    found = dict.fromkeys(pictures)
    for question in {each.question for each in pictures}:
        contents = {each.content for each in pictures if each.question == question}
        found |= dict.fromkeys(each for each in library.all(question) if each.content in contents)
    return list(found)


def in_several_classes(library: Library, question: str) -> list[list[Picture]]:
    """Return the copies of each picture whose labels contradict each other."""
    copies = defaultdict[str, list[Picture]](list)
    for picture in library.labelled(question):
        copies[picture.content].append(picture)
    return [same for same in copies.values() if len({each.label for each in same}) > 1]
