"""Inspects a disk such as /dev/sdb through /sys, writes an image onto it, and verifies the result.

A disk is also opened exclusively, which fails for any that is in use.
"""

import fcntl
import json
import os
import re
import shutil
import stat
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import IO, Final, Self

from bitfleet.common.spelling import spell
from bitfleet.provisioning.flash import FlashError

# --- Whether a disk is safe to overwrite ---

SECTOR_BYTES: Final = 512
"""The unit of sizes in sysfs, regardless of the disk's own sector size."""
GIGABYTE: Final = 1_000_000_000
MEDIA: Final = ("/media/", "/run/media/", "/mnt/")
"""Where cards are mounted; anything mounted elsewhere belongs to the system."""
PLUGGED: Final = ("/usb", "/mmc", "/devices/virtual/")
"""Parts of the sysfs paths of removable disks, and of loop devices, which people create on purpose."""


@dataclass(frozen=True, slots=True)
class Disk:
    """A block device, or a file that stands in for one.

    Attributes:
        mounts: where the disk, its partitions and their volumes are mounted; `swap` for swap.
        built_in: whether it is an internal disk rather than a card or USB drive.
        is_new: whether it is a file that has yet to be created. Its size is then the free space.
    """

    path: Path
    size_bytes: int
    model: str
    mounts: tuple[str, ...] = ()
    built_in: bool = False
    is_new: bool = False

    @classmethod
    def look(cls, path: Path, sysfs: Path = Path("/sys"), proc: Path = Path("/proc")) -> Self:
        """Query the kernel about a device. Reject anything but a whole disk, a file, or the name of a new .img file."""
        if not _is_among_devices(path):
            if path.is_file():
                return cls(path, path.stat().st_size, "a file")
            if path.suffix == ".img" and not os.path.lexists(path):
                return cls._new_file(path)
        blocks = sysfs / "class" / "block"
        name = path.resolve().name
        if not blocks.exists():
            raise FlashError(
                f"{path}: only Linux can write an image. Write it with Raspberry Pi Imager, insert the card again, and"
                f" give its folder: {spell('flash card /Volumes/bootfs')}"
            )
        if not (blocks / name).exists():
            disks = [cls._block(Path("/dev", one.parent.name), blocks, proc) for one in sorted(blocks.glob("*/device"))]
            cards = ", ".join(str(disk) for disk in disks if disk.may_be_card)
            raise FlashError(f"{path}: not a disk; expected a card or a new .img file. Cards found: {cards or 'none'}")
        if (blocks / name / "partition").exists():
            whole = (blocks / name).resolve().parent.name
            cls._block(Path("/dev", whole), blocks, proc).reject_system_disk()
            raise FlashError(f"{path}: a partition; expected the whole card, /dev/{whole}")
        return cls._block(path, blocks, proc)

    @classmethod
    def _new_file(cls, path: Path) -> Self:
        if not (path.parent.is_dir() and os.access(path.parent, os.W_OK)):
            raise FlashError(f"{path}: its folder does not exist, or is not writable")
        return cls(path, shutil.disk_usage(path.parent).free, "free space", is_new=True)

    @classmethod
    def _block(cls, path: Path, blocks: Path, proc: Path) -> Self:
        name = path.resolve().name
        size_bytes = int((blocks / name / "size").read_text()) * SECTOR_BYTES
        built_in = not any(way in str((blocks / name).resolve()) for way in PLUGGED)
        return cls(path, size_bytes, _model(blocks / name), tuple(sorted(_mounts(blocks, name, proc))), built_in)

    def __str__(self) -> str:
        return f"{self.path} ({self.model}, {self.size_bytes / GIGABYTE:.1f} GB)"

    @property
    def system_mounts(self) -> list[str]:
        return [mount for mount in self.mounts if not mount.startswith(MEDIA)]

    @property
    def may_be_card(self) -> bool:
        """An empty card reader has no size, and an eMMC's boot areas look like disks."""
        return self.size_bytes > 0 and not (self.built_in or self.system_mounts or "boot" in self.path.name)

    def reject_system_disk(self) -> None:
        if self.system_mounts:
            raise FlashError(f"{self}: a system disk that holds {', '.join(self.system_mounts)}; expected a card")
        if self.built_in:
            raise FlashError(f"{self}: built into this machine; expected a card, or a disk on USB")

    def check(self, needed_bytes: int) -> None:
        """Reject a disk that is in use, internal, or smaller than the image."""
        self.reject_system_disk()
        if self.mounts:
            raise FlashError(f"{self}: in use; first umount {' '.join(self.mounts)}")
        if self.size_bytes < needed_bytes:
            raise FlashError(f"{self}: too small, the image needs {needed_bytes / GIGABYTE:.1f} GB")


def is_block(path: Path) -> bool:
    return path.exists() and stat.S_ISBLK(path.stat().st_mode)


def _is_among_devices(path: Path) -> bool:
    """A file in /dev can only come from a mistyped disk name."""
    real = path.resolve()
    return real.is_relative_to("/dev") and not real.is_relative_to("/dev/shm")  # noqa: S108 (only compared)


def _model(block: Path) -> str:
    """Return the vendor and model of a USB or SATA disk, or the name of a card in a slot."""
    words = [_read(block / "device" / name) for name in ("vendor", "model", "name")]
    return " ".join(word for word in words if word) or "unknown model"


def _mounts(blocks: Path, name: str, proc: Path) -> Iterator[str]:
    """Yield the mount points of a disk, its partitions, and the volumes on them (encrypted, LVM, RAID)."""
    names = set(_built_on(blocks, name))
    numbers = {_read(blocks / one / "dev") for one in names}
    for line in (proc / "self" / "mountinfo").read_text().splitlines():
        fields, _, source = line.partition(" - ")
        number = fields.split()[2]
        place = fields.split()[4]
        # btrfs uses its own device numbers, but names its disk.
        if number in numbers or Path(source.split()[1]).name in names:
            yield re.sub(r"\\(\d{3})", lambda found: chr(int(found[1], 8)), place)
    for line in (proc / "swaps").read_text().splitlines()[1:]:
        if Path(line.split()[0]).name in names:
            yield "swap"


def _built_on(blocks: Path, name: str) -> Iterator[str]:
    yield name
    if mapped := _read(blocks / name / "dm" / "name"):
        yield mapped
    parts = [part.parent.name for part in (blocks / name).glob("*/partition")]
    holders = [holder.name for holder in (blocks / name / "holders").glob("*")]
    for other in (*parts, *holders):
        yield from _built_on(blocks, other)


def _read(path: Path) -> str:
    try:
        return path.read_text().strip()
    except OSError:
        return ""


# --- Writing an image ---
# It may be plain, or compressed with xz, zstd or gzip. The first block, with the partition table, is written last, so
# that an incomplete card does not look like a good one.

BLOCK_BYTES: Final = 4 << 20
"""A multiple of the erase block size of cards."""
REREAD_PARTITIONS: Final = 0x125F
"""BLKRRPART of linux/fs.h."""

Progress = Callable[[int], None]

UNPACKERS: Final = {".xz": "xz", ".zst": "zstd", ".gz": "gzip"}
"""Programs instead of Python's modules: xz unpacks on all cores, and Python has no zstd before 3.14."""
ARCHIVES: Final = frozenset({".zip", ".7z", ".tar"})

BOARDS: Final = {
    "pi5-64bit": ("Raspberry Pi 5", "Also the 500 and Compute Module 5"),
    "pi4-64bit": ("Raspberry Pi 4", "Also the 400 and Compute Module 4"),
    "pi3-64bit": ("Raspberry Pi 3", "Also the Zero 2 W"),
}
"""By their tags in Raspberry Pi Imager."""


@contextmanager
def open_image(image: Path) -> Iterator[tuple[IO[bytes], Callable[[], int]]]:
    """Yield a stream of the decompressed image, and a function that returns the position in the file."""
    if image.suffix in ARCHIVES:
        raise FlashError(f"{image}: an archive: unpack it first")
    with image.open("rb") as file:

        def position() -> int:
            return os.lseek(file.fileno(), 0, os.SEEK_CUR)  # the child process shares this file offset

        program = UNPACKERS.get(image.suffix)
        if program is None:
            yield file, position
            return
        if shutil.which(program) is None:
            raise FlashError(f"{image}: the program {program} is not installed")
        with subprocess.Popen([program, "-dc"], stdin=file, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as child:
            assert child.stdout is not None
            assert child.stderr is not None
            yield child.stdout, position
            whole = not child.stdout.read(1)  # otherwise the caller stopped early, and the pipe closes
            if whole and child.wait() != 0:
                raise FlashError(f"{image}: damaged, download it again ({child.stderr.read().decode().strip()})")


def head_of(path: Path) -> bytes:
    """Read the first sector of a disk or an image, which may be compressed."""
    with open_image(path) as (stream, _):
        return stream.read(512)


def copy_start(image: Path, copy: Path, size: int) -> None:
    """Unpack the first `size` bytes of an image into a file that takes no space for empty blocks."""
    with copy.open("wb") as target:
        copy_sparse(image, target, size)


def copy_sparse(image: Path, target: IO[bytes], size: int) -> None:
    with open_image(image) as (source, _):
        while target.tell() < size and (block := source.read(min(BLOCK_BYTES, size - target.tell()))):
            if block.count(0) < len(block):
                target.write(block)
            else:
                target.seek(len(block), os.SEEK_CUR)
    target.truncate()


@contextmanager
def claim_disk(disk: Path) -> Iterator[IO[bytes]]:
    """Open the disk exclusively for the duration of the block, so that no desktop mounts its new partitions.

    Raises:
        OSError: the disk is read-only or in use, which O_EXCL without O_CREAT detects.
    """
    with os.fdopen(os.open(disk, os.O_RDWR | os.O_EXCL), "r+b", buffering=0) as target:
        yield target
        os.fsync(target.fileno())
        with suppress(OSError):  # a file has no partitions that could be read again
            fcntl.ioctl(target.fileno(), REREAD_PARTITIONS)


@contextmanager
def create_image_file(file: Path) -> Iterator[IO[bytes]]:
    """Create an image file, and remove it if the block fails. It is private, since it may get a token and passwords."""
    file.touch(0o600, exist_ok=False)
    try:
        with file.open("r+b", buffering=0) as target:
            yield target
    except BaseException:
        file.unlink()
        raise


def write_image(image: Path, target: IO[bytes], on_read: Progress) -> tuple[int, str]:
    """Write the unpacked image; returns the bytes written and their SHA-256 in hex.

    `on_read` is called with the number of bytes read from the image file so far.
    """
    digest = sha256()
    size = 0
    with open_image(image) as (source, position):
        head = source.read(BLOCK_BYTES)
        _put(target, bytes(len(head)), image)
        digest.update(head)
        size += len(head)
        while block := source.read(BLOCK_BYTES):
            _put(target, block, image)
            digest.update(block)
            size += len(block)
            on_read(position())
    target.seek(0)
    _put(target, head, image)
    os.fsync(target.fileno())
    return size, digest.hexdigest()


def verify_written(target: IO[bytes], size: int, digest: str, on_read: Progress) -> None:
    """Read `size` bytes back from the disk itself, not from this machine's cache, and compare their SHA-256."""
    found = sha256()
    done = 0
    if hasattr(os, "posix_fadvise"):  # macOS lacks it, and writes only files
        os.posix_fadvise(target.fileno(), 0, size, os.POSIX_FADV_DONTNEED)
    target.seek(0)
    while done < size and (block := target.read(min(BLOCK_BYTES, size - done))):
        found.update(block)
        done += len(block)
        on_read(done)
    if found.hexdigest() != digest:
        raise FlashError(f"{target.name}: does not hold what was written: the card is worn out or a fake; use another")


def _put(target: IO[bytes], block: bytes, image: Path) -> None:
    done = 0
    while done < len(block):  # a disk that is nearly full accepts only part of a block
        try:
            done += target.write(block[done:])
        except OSError as error:
            place = f"{target.tell():,} bytes of {image}"
            raise FlashError(f"{target.name}: {error.strerror} after {place}") from error


def imager_manifest(image: Path) -> bytes:
    """Return a manifest that makes Raspberry Pi Imager offer a local image. This reads the whole image.

    The format is `doc/json-schema/os-list-schema.json` in Imager's repository. `init_format` is `none`, because
    Imager's own settings would overwrite those of the image.
    """
    digest = sha256()
    size = 0
    with open_image(image) as (source, _):
        while block := source.read(BLOCK_BYTES):
            digest.update(block)
            size += len(block)
    entry = {
        "name": f"bitfleet ({image.name})",
        "description": "Raspberry Pi OS that joins a bitfleet fleet by itself",
        "icon": "",
        "url": image.resolve().as_uri(),
        "extract_size": size,
        "extract_sha256": digest.hexdigest(),
        "image_download_size": image.stat().st_size,
        "release_date": datetime.fromtimestamp(image.stat().st_mtime, UTC).strftime("%Y-%m-%d"),
        "init_format": "none",
        "devices": list(BOARDS),
    }
    boards = [  # Imager 2 begins with this list, and cannot go on without a choice
        {"name": name, "description": description, "tags": [tag], "matching_type": "exclusive", "icon": ""}
        for tag, (name, description) in BOARDS.items()
    ]
    return json.dumps({"imager": {"devices": boards}, "os_list": [entry]}, indent=1).encode()
