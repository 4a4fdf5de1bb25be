"""What the scans of class folders have found: the pictures, and the classes that are no longer among them.

It loads Pillow, so an agent without pictures does not import it.
"""

import os
from bisect import bisect_left
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

import numpy as np

from bitfleet.common.progress import ignore
from bitfleet.datasets.class_folders import (
    PICTURES,
    TRAINING,
    files_below,
    is_picture,
    part_of,
    split_column,
    visible_subfolders,
)
from bitfleet.datasets.dataset import Labels
from bitfleet.datasets.fit import Colours
from bitfleet.datasets.source import ANY_SHAPE, LabelledPictures, StoredFiles, describe_classes, source_state
from bitfleet.datasets.stamps import STAMP_BYTES, stamps_of
from bitfleet.edge.storage.journal import Record
from bitfleet.protocol.classifier.class_names import same_names


@dataclass(slots=True)
class _Folder:
    """The sorted names of the pictures in one folder, their stamps, and their class."""

    label: int
    names: list[str] = field(default_factory=list)
    stamps: bytearray = field(default_factory=bytearray)


class Listing:
    """The pictures of a source that `follows_folders`, in the order of a scan.

    Attributes:
        unreadable: the error for each picture that cannot be decoded, by path.
    """

    def __init__(self, source: LabelledPictures, unreadable: Mapping[str, str]) -> None:
        assert source.labels_N is not None
        self._class_names = source.class_names
        self.left_out = tuple(source.left_out)
        self._remarks = (*source.remarks, *source.doubts)
        self._folders: dict[str, _Folder] = {}
        self.unreadable = dict(unreadable)
        labels = source.labels_N.tolist()
        stamps = source.pictures.stamps()
        places = (os.path.split(source.pictures.name_of(number)) for number in range(len(labels)))
        for place, group in groupby(enumerate(places), key=lambda each: each[1][0]):
            numbers, names = zip(*((number, name) for number, (_, name) in group), strict=True)
            joined = bytearray().join(stamps[numbers[0] : numbers[-1] + 1])
            self._folders[place] = _Folder(labels[numbers[0]], list(names), joined)

    def covers(self, picture: Path) -> bool:
        """Whether a file is a picture in a folder whose class is known."""
        return is_picture(picture.name) and str(picture.parent) in self._folders

    def update(self, changed: Sequence[Path], within_s: float) -> bool:
        """Look at these pictures again. They are decoded for up to `within_s`.

        Returns:
            False if only a scan can tell what the classes are now.
        """
        present = []
        for picture, stamp in zip(changed, stamps_of(changed), strict=True):
            if not self.covers(picture) or picture.is_dir():
                return False
            folder = self._folders[str(picture.parent)]
            at = bisect_left(folder.names, picture.name)
            end = at + (folder.names[at : at + 1] == [picture.name])
            exists = os.path.lexists(picture)
            folder.names[at:end] = [picture.name] if exists else []
            folder.stamps[at * STAMP_BYTES : end * STAMP_BYTES] = stamp if exists else b""
            self.unreadable.pop(str(picture), None)
            if exists:
                present.append(picture)
        reasons = StoredFiles(present).unreadable(within_s, ANY_SHAPE, Colours(), ignore)
        self.unreadable |= {str(present[number]): reason for number, reason in reasons.items()}
        touched = (self._folders[place] for place in {str(picture.parent) for picture in changed})
        return self.samples > 0 and all(_has_picture(folder) for folder in touched)

    @property
    def samples(self) -> int:
        return sum(len(folder.names) for folder in self._folders.values()) - len(self.unreadable)

    def state(self) -> bytes:
        """Return what `LabelledPictures.state` would."""
        stamps = b"".join(folder.stamps for folder in self._folders.values())
        return source_state(self._class_names, stamps, self._labels(), are_files=True)

    def files(self) -> Iterator[tuple[str, int]]:
        """Yield each picture's path and class."""
        for place, folder in self._folders.items():
            yield from ((f"{place}/{name}", folder.label) for name in folder.names)

    def overview(self) -> tuple[str, ...]:
        """Return what `LabelledPictures.overview` would, and the doubts."""
        return describe_classes(self._class_names, self._labels()), *self._remarks

    def _labels(self) -> Labels:
        folders = self._folders.values()
        return np.repeat(np.array([each.label for each in folders], np.int64), [len(each.names) for each in folders])


def _has_picture(folder: _Folder) -> bool:
    return any(name.lower().endswith(PICTURES) for name in folder.names)


# --- Vanished classes ---
# A class that the owner has deleted differs from one that is lost because its folder is read in another way now.


def known_classes(record: Record) -> tuple[str, ...]:
    """Return the fleet's classes, and those that it has lost with this device's folders."""
    return (*record.classes, *(name for name in record.vanished_classes if not same_names((name,), record.classes)))


def vanished_classes(source: LabelledPictures, record: Record) -> tuple[str, ...]:
    """Return the classes that the device had, whose folders still have pictures, but none that is learned."""
    in_fleet = same_names(record.own_classes or (), record.classes)
    earlier = tuple(sorted({*in_fleet, *record.vanished_classes}))
    present = same_names(earlier, tuple(source.class_names))
    missing = tuple(name for name in earlier if name not in present)
    if not missing or not isinstance(source.pictures, StoredFiles):
        return ()
    parents = {file.parent for file in source.pictures.paths}
    learned = parents.union(*(parent.parents for parent in parents))
    top, _ = split_column(source.source)
    unused = (folder for folder in _class_folders(top) if folder not in learned and same_names((folder.name,), missing))
    filled = {folder.name for folder in unused if _has_pictures(folder)}
    return tuple(same_names(missing, tuple(filled)))


def _class_folders(top: Path) -> Iterator[Path]:
    """Yield the folders that could be classes: those at the top, and those in a training split."""
    for folder in visible_subfolders(top):
        yield folder
        if part_of(folder.name) in TRAINING:
            yield from visible_subfolders(folder)


def _has_pictures(folder: Path) -> bool:
    """A folder that cannot be read may have some."""
    errors = list[OSError]()
    return any(name.lower().endswith(PICTURES) for name in files_below(folder, errors.append)) or bool(errors)
