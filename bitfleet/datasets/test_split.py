"""The test pictures among a device's pictures. They never teach."""

import filecmp
import os
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

from bitfleet.datasets.class_folders import TESTING, KnownClasses, part_of, pictures_of, visible_subfolders
from bitfleet.datasets.dataset import DataError, NoLabels
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import LabelledPictures, StoredFiles

STATE_CHARACTERS: Final = 16
READ_BYTES: Final = 4096
"""From the middle of a file. Its ends may be the same in all pictures of a camera."""
NEEDS_CLASSES: Final = "test pictures need a folder for each class, inside this one"


def open_training(source: Path, known: KnownClasses = ()) -> LabelledPictures:
    """Like `open_source`, which takes the classes in a folder `test` if the source has no others. Raises DataError."""
    found = open_source(source, known=known)
    if _is_test_folder(found):
        raise NoLabels(f"{source}: has only test pictures, which are never learned from")
    if (
        len(found.class_names) == 1
        and found.class_names[0].lower() in TESTING
        and found.class_names[0] not in (known or ())
    ):
        raise NoLabels(f"{source / found.class_names[0]}: {NEEDS_CLASSES}")
    return found


def _is_test_folder(found: LabelledPictures) -> bool:
    if not isinstance(found.pictures, StoredFiles) or not found.pictures.paths[0].is_relative_to(found.source):
        return False
    top = found.pictures.paths[0].relative_to(found.source).parts[0]
    return part_of(top) in TESTING and top not in found.class_names and found.follows_folders


def state_of_tests(source: Path, training: LabelledPictures | None) -> str:
    """Identify a source's test pictures. Empty if it has none. `training` is None if nothing else has labels."""
    if training is not None and not training.remarks:  # they would name another split
        return ""
    with suppress(DataError, OSError):
        found = open_source(source, held_out=True)
        if not isinstance(found.pictures, StoredFiles):
            return ""
        learned = training.pictures.paths if training and isinstance(training.pictures, StoredFiles) else ()
        if set(found.pictures.paths).isdisjoint(learned):
            return _state(found)
    return ""


def why_untested(training: LabelledPictures) -> str:
    """Explain a folder `test` in a source that has no test pictures. Empty if there is none."""
    for folder in visible_subfolders(training.source):
        if folder.name in training.class_names and folder.name.lower() in TESTING:
            return f"{folder} is learned as a class; {NEEDS_CLASSES}"
        if folder.name.lower() in TESTING and any(pictures_of(folder)):
            return f"{folder} is not used; {NEEDS_CLASSES}"
    return ""


def open_tests(source: Path, state: str) -> tuple[Sequence[Path], Sequence[str]]:
    """Return the test pictures and their class names. There are none unless they still have this state."""
    with suppress(DataError):
        found = open_source(source, held_out=True)
        if isinstance(found.pictures, StoredFiles) and found.labels_N is not None and _state(found) == state:
            return found.pictures.paths, [found.class_names[label] for label in found.labels_N.tolist()]
    return (), ()


def _state(found: LabelledPictures) -> str:
    return found.state(None).hex()[:STATE_CHARACTERS]


def find_copies(tests: Sequence[Path], source: Path) -> set[Path]:
    """Return the test pictures that the source has among its training pictures too, byte for byte."""
    with suppress(DataError):
        training = open_training(source)
        if isinstance(training.pictures, StoredFiles):
            sizes = set(map(_size_of, tests))
            learned = {checksum_of(path): path for path in training.pictures.paths if _size_of(path) in sizes}
            learned.pop("", None)
            alike = ((path, learned.get(checksum_of(path))) for path in (tests if learned else ()))
            return {path for path, other in alike if other and filecmp.cmp(path, other, shallow=False)}
    return set()


def _size_of(path: Path) -> int:
    with suppress(OSError):
        return os.stat(path).st_size  # noqa: PTH116 (twice as fast)
    return -1


def checksum_of(path: Path) -> str:
    """Return a checksum that says nothing about what a picture shows. Empty if the file cannot be read."""
    with suppress(OSError), path.open("rb") as file:
        size = path.stat().st_size
        file.seek(max(0, size - READ_BYTES) // 2)
        return blake2b(b"%d %s" % (size, file.read(READ_BYTES)), digest_size=5).hexdigest()
    return ""
