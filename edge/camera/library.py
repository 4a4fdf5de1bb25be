"""The camera's pictures on disk. A label is the folder that a picture is in, and nothing else.

Unlabelled pictures wait in the hidden folder `.new`, which the agent skips. File names start with a counter, because a
board's clock may be wrong.
"""

import os
import shutil
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Final

from edge.data import DataError
from edge.data.captures import FROM_CAMERA
from edge.data.class_folders import SYSTEM, by_class, files_below, is_picture
from edge.storage.files import NEW_PICTURES, sync_folder, write_atomic
from protocol.classifier.class_names import quoted, simplified
from protocol.classifier.confidence import UNKNOWN
from protocol.cli.text import printable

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
        stamp: identifies its content, and stays the same when it is labelled.
        number: its counter; 0 if the camera did not take it.
    """

    name: str
    label: str
    size: int
    stamp: str
    number: int


class Library:
    """The pictures in one folder. Thread-safe. Raises DataError if the folder cannot hold class folders.

    Attributes:
        label_changes: increases whenever the labelled pictures change.
    """

    def __init__(self, folder: Path, keep_bytes: int) -> None:
        self.folder, self._keep_bytes = folder, keep_bytes
        self._lock = threading.RLock()
        self._pictures: dict[str, Picture] = {}
        self._last_number = self.label_changes = 0
        if folder.is_file():
            raise DataError(f"{folder}: a camera needs a folder for its pictures, not a file")
        with suppress(OSError):  # `add` reports a full disk
            (folder / NEW_PICTURES).mkdir(parents=True, exist_ok=True)
            for partial in (folder / NEW_PICTURES).glob(".*.partial"):
                partial.unlink()
        self.scan()
        if nested := next((each for each in self.labelled() if not each.name.startswith(f"{each.label}/")), None):
            raise DataError(f"{folder}: a camera needs class folders directly in it, but it has {nested.name}")

    def scan(self) -> None:
        """Notice files that other programs have added, moved or deleted."""
        with self._lock:
            classes = by_class(filter(is_picture, files_below(self.folder)))
            classes[""] = [f"{NEW_PICTURES}/{name}" for name in files_below(self.folder / NEW_PICTURES)]
            found = (self._describe(name, label) for label, names in classes.items() for name in names)
            before, self._pictures = set(self.labelled()), {each.name: each for each in found if each is not None}
            self._last_number = max([self._last_number, *(each.number for each in self._pictures.values())])
            self.label_changes += before != set(self.labelled())

    def _describe(self, name: str, label: str) -> Picture | None:
        try:
            found = (self.folder / name).stat()
        except OSError:
            return None
        file = name.rpartition("/")[2]
        counted = FROM_CAMERA.fullmatch(file)
        stamp = file if counted else sha256(os.fsencode(f"{name} {found.st_size} {found.st_mtime_ns}")).hexdigest()
        return Picture(name, label, found.st_size, stamp, int(counted[1]) if counted else 0)

    def get(self, name: str) -> Picture | None:
        return self._pictures.get(name)

    def all(self) -> list[Picture]:
        """Return all pictures, oldest first."""
        with self._lock:
            return sorted(self._pictures.values(), key=lambda each: each.number)

    def waiting(self) -> list[Picture]:
        return [each for each in self.all() if not each.label]

    def labelled(self) -> list[Picture]:
        return [each for each in self.all() if each.label]

    def add(self, jpeg: bytes, least_useful: Callable[[Sequence[Picture]], Iterable[Picture]]) -> Picture:
        """Store a picture. At a limit, waiting pictures are deleted in the order of `least_useful`. Raises NoSpace."""
        with self._lock:
            name = f"{NEW_PICTURES}/{self._last_number + 1:08}-{sha256(jpeg).hexdigest()[:8]}.jpg"
            try:
                (self.folder / NEW_PICTURES).mkdir(parents=True, exist_ok=True)
                self._free_up(len(jpeg), least_useful)
                write_atomic(self.folder / name, jpeg, mode=0o640)
            except OSError as error:
                raise NoSpace(f"{self.folder}: {error.strerror}") from error
            self._last_number += 1
            self._pictures[name] = Picture(name, "", len(jpeg), name.rpartition("/")[2], self._last_number)
            return self._pictures[name]

    def _free_up(self, size: int, least_useful: Callable[[Sequence[Picture]], Iterable[Picture]]) -> None:
        disk = shutil.disk_usage(self.folder)
        if disk.free - size < min(FREE_BYTES, FREE_SHARE * disk.total):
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

    def label(self, names: Iterable[str], label: str) -> dict[str, str]:
        """Move pictures to a class folder or, if `label` is empty, back to the waiting ones.

        Returns the new name of each picture that still existed. Raises ValueError for an unusable label, or OSError.
        """
        with self._lock:
            label = label and self._folder_name(label)
            place, moved = self.folder / (label or NEW_PICTURES), {}
            place.mkdir(exist_ok=True)
            try:
                for picture in filter(None, map(self.get, names)):
                    if (name := self._move(picture, place)) is not None:
                        self._pictures[name], moved[picture.name] = replace(picture, name=name, label=label), name
                sync_folder(place)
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
        del self._pictures[picture.name]
        if source.parent != place:
            self._remove_if_empty(source.parent)
        return f"{place.name}/{target.name}" if target.exists() else None

    def delete(self, names: Iterable[str]) -> int:
        """Delete pictures, and return how many still existed. Raises OSError."""
        with self._lock:
            pictures = list(filter(None, map(self.get, set(names))))
            for picture in pictures:
                (self.folder / picture.name).unlink(missing_ok=True)
                del self._pictures[picture.name]
                self._remove_if_empty((self.folder / picture.name).parent)
                self.label_changes += bool(picture.label)
            return len(pictures)

    def _remove_if_empty(self, place: Path) -> None:
        if place.name != NEW_PICTURES:
            with suppress(OSError):
                place.rmdir()

    def _folder_name(self, label: str) -> str:
        """Return the folder of an existing class that is spelled almost the same, or else the checked label."""
        label = " ".join(label.split())
        same = (each.label for each in self._pictures.values() if simplified(each.label) == simplified(label))
        if existing := next(same, ""):
            return existing
        if not 0 < len(label) <= MAX_NAME or printable(label) != label:
            raise ValueError(f"A name must have 1 to {MAX_NAME} visible characters.")
        if "/" in label or "\\" in label or label.startswith("."):
            raise ValueError("A name becomes a folder, so it cannot contain a slash or start with a dot.")
        if label.lower() in RESERVED | SYSTEM:
            raise ValueError(f"The name {quoted(label)} is reserved. Choose another one.")
        return label
