"""Puts labelled pictures on a card's boot partition, as one zip file, since FAT forbids many file names."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from math import ceil
from pathlib import Path
from typing import Final
from zipfile import ZIP_DEFLATED, ZIP_STORED, ZipFile

from bitfleet.datasets.archive import UNSTATED_FILE, is_archive, unpacked, unstated_names
from bitfleet.datasets.class_folders import files_below
from bitfleet.datasets.load import open_source
from bitfleet.edge.storage.temporary import temporary_folder
from bitfleet.edge.system.first_boot import BootFile
from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.boot_partition import BootPartition, Inside
from bitfleet.provisioning.flash.installer import BOARD_FOLDER
from bitfleet.provisioning.flash.needed_files import needed_files

FILE: Final = "pictures.zip"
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
def packed(data: Path | None, file: BootFile) -> Iterator[Packed]:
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
    needed = needed_files(source, names)
    size_bytes = sum((source / name).stat().st_size for name in needed)
    if is_zipped:
        size_bytes = min(size_bytes, data.stat().st_size)
    if size_bytes > MOST_BYTES:
        room = f"a boot partition, which holds at most {MOST_BYTES / 1e6:.0f} MB"
        raise FlashError(f"--data {data}: {size_bytes / 1e6:,.0f} MB do not fit on {room}: {_REMEDY}")
    compression = ZIP_DEFLATED if is_zipped else ZIP_STORED
    with temporary_folder() as folder:
        with ZipFile(archive := folder / FILE, "w", compression, strict_timestamps=False) as opened:
            for name in needed:
                opened.write(source / name, name)
            if unstated_names(source):
                opened.write(source / UNSTATED_FILE, UNSTATED_FILE)
        yield Packed(archive, sorted(set(names) - set(needed)))


def put(boot: BootPartition, archive: Path | None, file: BootFile) -> BootFile:
    """Copy the zip file, if there is one, and return the boot file that names it."""
    if archive is None:
        return file
    if isinstance(boot, Inside):  # a mounted card is checked as a whole
        replaced_bytes = len(boot.read(FILE)) if FILE in boot.names() else 0
        require_room(archive.stat().st_size + _SPARE_BYTES - replaced_bytes - boot.free_bytes())
    boot.write(FILE, archive)
    return replace(file, settings={**file.settings, "data": f"{BOARD_FOLDER}/{FILE}"})


def require_room(lacking_bytes: int) -> None:
    """Raises FlashError if the pictures lack any."""
    if lacking_bytes > 0:
        raise FlashError(
            f"--data does not fit: the boot partition is {ceil(lacking_bytes / 1e6)} MB too small: {_REMEDY}"
        )
