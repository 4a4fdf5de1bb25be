"""Which pictures a device's own classifier learns from, so that the agent and the camera can tell if it is current."""

import os
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path
from typing import Final, NamedTuple, Self
from zlib import crc32

from bitfleet.datasets.class_folders import is_picture, is_visible, split_column
from bitfleet.datasets.source_layout import unlabelled_files
from bitfleet.protocol.classifier.site import LEAST_UNLABELLED, MOST_UNLABELLED

NEWEST: Final = 1000
"""The sample is drawn from this many pictures, so that it follows a camera that has been moved."""
CHANGED_SHARE: Final = 0.25


class Sample(NamedTuple):
    """Some unlabelled pictures. There are none if they are too few to learn from."""

    paths: Sequence[Path] = ()

    @classmethod
    def of(cls, source: Path, fleet: Sequence[str], *, has_labels: bool) -> Self:
        """Choose by the hash of each name, so that the choice is random, and hardly changes as pictures come.

        On a device without labels, the pictures directly in `source` count too.
        """
        folder, _ = split_column(source)
        if not folder.is_dir():
            return cls()
        files = unlabelled_files(source, fleet)
        if not has_labels:
            files += (file for file in sorted(folder.iterdir()) if is_visible(file.name) and is_picture(file.name))
        newest = sorted(files, key=_modified_ns)[-NEWEST:] if len(files) > NEWEST else files
        return cls(sorted(newest, key=_key)[:MOST_UNLABELLED] if len(newest) >= LEAST_UNLABELLED else ())

    @property
    def keys(self) -> tuple[int, ...]:
        return tuple(map(_key, self.paths))

    def differs_from(self, keys: Collection[int]) -> bool:
        """Whether enough pictures have come or gone to learn again."""
        return len(set(self.keys).symmetric_difference(keys)) > CHANGED_SHARE * len(keys)


def by_hash(paths: Iterable[Path]) -> list[Path]:
    """Sort by the hash of each name, so that the first ones are a random sample that hardly changes as more come."""
    return sorted(paths, key=lambda path: sha256(os.fsencode(path.name)).digest())


def digest_of_labels(files: Iterable[Path]) -> str:
    """Identify labelled pictures by their names and those of their class folders."""
    return sha256(b"\0".join(sorted(os.fsencode(f"{file.parent.name}/{file.name}") for file in files))).hexdigest()


def _key(file: Path) -> int:
    return crc32(os.fsencode(file.name))


def _modified_ns(file: Path) -> int:
    with suppress(OSError):
        return file.stat().st_mtime_ns
    return 0
