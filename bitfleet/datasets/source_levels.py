"""Finds the one scale of brightness of a source's pictures with more than eight bits."""

import os
from collections import defaultdict
from collections.abc import Iterable, Iterator
from heapq import nsmallest
from math import ceil
from pathlib import Path
from typing import Final
from zlib import crc32

from bitfleet.datasets.picture_file import read_levels
from bitfleet.datasets.source import LabelledPictures, StoredFiles
from bitfleet.datasets.stamps import stamps_of
from bitfleet.protocol.model.architecture import Levels, covering_levels

MOST_MEASURED: Final = 200
"""Shared equally between the classes. About one picture in this many may be brighter than all that were measured."""
_EIGHT_BIT_FORMATS: Final = (".jpg", ".jpeg", ".webp", ".bmp", ".gif", ".heic", ".heif")
"""Pillow reads no more than eight bits from these, so their files are not opened."""

LabelledFile = tuple[str, int]
"""A path and its class."""


class LevelsFinder:
    """Measures a source again and again, but decodes each file only once.

    Attributes:
        measured: how many files it has opened so far.
    """

    def __init__(self) -> None:
        self.measured = 0
        self._by_stamp: dict[bytes, Levels | None] = {}

    def find(self, files: Iterable[LabelledFile]) -> Levels | None:
        """Return None if no measured picture has more than eight bits."""
        paths = _sample(files)
        found = {}
        for path, stamp in zip(paths, stamps_of(paths), strict=True):
            if stamp in self._by_stamp:
                found[stamp] = self._by_stamp[stamp]
            else:
                found[stamp] = read_levels(Path(path))
                self.measured += 1
        self._by_stamp = found
        return covering_levels(found.values())


def files_of(source: LabelledPictures) -> Iterator[LabelledFile]:
    """Yield nothing for an archive of arrays, which has eight bits."""
    if isinstance(source.pictures, StoredFiles) and source.labels_N is not None:
        yield from zip(map(str, source.pictures.paths), source.labels_N.tolist(), strict=True)


def _sample(files: Iterable[LabelledFile]) -> list[str]:
    """Choose by a hash of the name, so that the sample stays nearly the same while the source grows."""
    by_class = defaultdict[int, list[str]](list)
    for path, label in files:
        if not path.lower().endswith(_EIGHT_BIT_FORMATS):
            by_class[label].append(path)
    sample = []
    for paths in by_class.values():
        sample += nsmallest(ceil(MOST_MEASURED / len(by_class)), paths, key=_hash_of_name)
    return sample


def _hash_of_name(path: str) -> int:
    return crc32(os.fsencode(path.rpartition("/")[2]))
