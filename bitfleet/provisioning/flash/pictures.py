"""Puts labelled pictures on a card's boot partition, as one zip file, since FAT forbids many file names."""

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from functools import cache
from math import ceil
from operator import attrgetter
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile

from bitfleet.datasets.archive import UNSTATED_FILE, is_archive, unpacked, unstated_names
from bitfleet.datasets.class_folders import PICTURES, files_below
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.load import open_source
from bitfleet.datasets.picture_file import read_picture
from bitfleet.datasets.source import StoredArray, StoredFiles
from bitfleet.datasets.source_layout import unlabelled_files
from bitfleet.datasets.test_split import open_tests, state_of_tests
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.boot_partition import BootPartition, Inside
from bitfleet.provisioning.flash.pi_os import BOARD_FOLDER

# --- The files that an agent needs ---
# They are found by trying the agent's own reader without the others.
#
# No list of suffixes could tell: the reader opens every table to see whether it has labels, and a neighbouring folder
# can change what the classes are.

_TRIAL_SHAPE: Final = (3, 8, 8)


@dataclass(frozen=True, slots=True)
class _Reading:
    """What an agent makes of a folder. The files of an array have no label."""

    labels: Mapping[Path, str]
    unlabelled: frozenset[Path]
    warnings: int = 0
    tests: frozenset[tuple[Path, str]] = frozenset()

    def has_pictures_of(self, other: "_Reading") -> bool:
        return (self.labels, self.unlabelled, self.tests) == (other.labels, other.unlabelled, other.tests)


class _Links:
    """A folder of links, from which files can be removed on trial."""

    def __init__(self, folder: Path, targets: Mapping[Path, Path]) -> None:
        self._folder = folder
        self._targets = targets
        self._is_picture = cache(_is_picture)
        self._link(targets)

    def read(self) -> _Reading:
        source = open_source(self._folder)
        if isinstance(source.pictures, StoredArray):
            return _Reading(dict.fromkeys(source.pictures.files, ""), frozenset())
        assert isinstance(source.pictures, StoredFiles)
        assert source.labels_N is not None
        labelled = zip(source.pictures.paths, source.labels_N, strict=True)
        labels = {path: source.class_names[label] for path, label in labelled if self._is_picture(path)}
        unlabelled = frozenset(filter(self._is_picture, unlabelled_files(self._folder)))
        tested = zip(*open_tests(self._folder, state_of_tests(self._folder, source)), strict=True)
        tests = frozenset((path, name) for path, name in tested if self._is_picture(path))
        return _Reading(labels, unlabelled, len(source.left_out), tests)

    def remove_unneeded(self, groups: Sequence[Sequence[Path]], is_good: Callable[[_Reading], bool]) -> None:
        """Remove all groups at once, or else search each half for those without which the reading `is_good`."""
        links = [link for group in groups for link in group]
        if not links:
            return
        for link in links:
            link.unlink()
        with suppress(DataError):
            if is_good(self.read()):
                return
        self._link(links)
        if half := len(groups) // 2:
            self.remove_unneeded(groups[:half], is_good)
            self.remove_unneeded(groups[half:], is_good)

    def _link(self, links: Iterable[Path]) -> None:
        for link in links:
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(self._targets[link])


def _needed_files(folder: Path, names: Sequence[str]) -> list[str]:
    """Return the `names` below a folder that give an agent the same pictures and labels as all of them do.

    Pictures that it does not use stay only if it would warn of their absence. Raises DataError.
    """
    with temporary_folder() as scratch:
        targets = {scratch / name: folder.absolute() / name for name in names}
        links = _Links(scratch, targets)
        wanted = links.read()
        needed = {*wanted.labels, *wanted.unlabelled, *(path for path, _ in wanted.tests)}
        others = [link for link in targets if link not in needed]
        documents = [link for link in others if not _has_picture_suffix(link)]
        links.remove_unneeded(_grouped(documents, attrgetter("suffix")), wanted.has_pictures_of)
        links.remove_unneeded([[link] for link in documents if link.is_symlink()], wanted.has_pictures_of)
        warnings = links.read().warnings
        links.remove_unneeded(
            _grouped(filter(_has_picture_suffix, others), attrgetter("parent")),
            lambda found: found.has_pictures_of(wanted) and found.warnings <= warnings,
        )
        return [name for name in names if (scratch / name).is_symlink()]


def _grouped(paths: Iterable[Path], key: Callable[[Path], object]) -> list[list[Path]]:
    """Each trial reads the whole folder, and there may be thousands of sidecar files or unused pictures."""
    groups = defaultdict[object, list[Path]](list)
    for path in paths:
        groups[key(path)].append(path)
    return list(groups.values())


def _has_picture_suffix(path: Path) -> bool:
    return path.name.lower().endswith(PICTURES)


def _is_picture(path: Path) -> bool:
    """The reader tries any file in a class folder. A usual suffix is trusted, since a board may read more formats."""
    if _has_picture_suffix(path):
        return True
    try:
        read_picture(path, _TRIAL_SHAPE, fast=True)
    except DataError:
        return False
    return True


# --- The zip file ---

PICTURES_FILE: Final = "pictures.zip"
MOST_BYTES: Final = 500_000_000
"""The whole boot partition of Raspberry Pi OS is hardly larger."""
_SPARE_BYTES: Final = 100_000
"""For the settings, which are written afterwards."""
_REMEDY: Final = "copy fewer or smaller pictures"


@dataclass(frozen=True, slots=True)
class Packed:
    """A zip file, and the names of the files that it lacks because an agent would not read them."""

    archive: Path | None = None
    left_out: Sequence[str] = ()


@contextmanager
def packed_pictures(data: Path | None, file: BootFile) -> Iterator[Packed]:
    """Pack what an agent needs of a folder or zip file. Raises FlashError or DataError."""
    if data is None:
        yield Packed()
        return
    if file.settings.keys() & {"data", "camera"}:
        raise FlashError("--data: the settings have pictures already, from data or a camera")
    open_source(data)
    is_zipped = is_archive(data)
    source = unpacked(data) if is_zipped else data
    if not source.is_dir():
        raise FlashError(f"--data {data}: expected a folder or a zip file")
    names = [name for name in files_below(source) if (source / name).is_file()]
    needed = _needed_files(source, names)
    size_bytes = sum((source / name).stat().st_size for name in needed)
    if is_zipped:
        size_bytes = min(size_bytes, data.stat().st_size)
    if size_bytes > MOST_BYTES:
        room = f"a boot partition, which holds at most {MOST_BYTES / 1e6:.0f} MB"
        raise FlashError(f"--data {data}: {size_bytes / 1e6:,.0f} MB do not fit on {room}: {_REMEDY}")
    compression = ZIP_DEFLATED if is_zipped else ZIP_STORED
    with temporary_folder() as folder:
        with ZipFile(archive := folder / PICTURES_FILE, "w", compression, strict_timestamps=False) as opened:
            for name in needed:
                opened.write(source / name, name)
            if unstated_names(source):
                opened.write(source / UNSTATED_FILE, UNSTATED_FILE)
        yield Packed(archive, sorted(set(names) - set(needed)))


def put_pictures(boot: BootPartition, archive: Path | None, file: BootFile) -> BootFile:
    """Copy the zip file, if there is one, and return the boot file that names it."""
    if archive is None:
        return file
    if isinstance(boot, Inside):  # a mounted card is checked as a whole
        replaced_bytes = len(boot.read(PICTURES_FILE)) if PICTURES_FILE in boot.names() else 0
        require_room(archive.stat().st_size + _SPARE_BYTES - replaced_bytes - boot.free_bytes())
    boot.write(PICTURES_FILE, archive)
    return replace(file, settings={**file.settings, "data": f"{BOARD_FOLDER}/{PICTURES_FILE}"})


def require_room(lacking_bytes: int) -> None:
    """Raises FlashError if the pictures lack any."""
    if lacking_bytes > 0:
        raise FlashError(
            f"--data does not fit: the boot partition is {ceil(lacking_bytes / 1e6)} MB too small: {_REMEDY}"
        )
