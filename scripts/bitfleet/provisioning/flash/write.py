"""Reads images (plain, xz, zstd or gzip), writes them to cards, and verifies the result.

The first block, with the partition table, is written last, so that an incomplete card does not look like a good one.
"""

import fcntl
import json
import os
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from hashlib import sha256
from pathlib import Path
from typing import IO, Final

from bitfleet.provisioning.flash import FlashError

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
def opened(image: Path) -> Iterator[tuple[IO[bytes], Callable[[], int]]]:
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
    with opened(path) as (stream, _):
        return stream.read(512)


def copy_start(image: Path, copy: Path, size: int) -> None:
    """Unpack the first `size` bytes of an image into a file that takes no space for empty blocks."""
    with copy.open("wb") as target:
        copy_sparse(image, target, size)


def copy_sparse(image: Path, target: IO[bytes], size: int) -> None:
    with opened(image) as (source, _):
        while target.tell() < size and (block := source.read(min(BLOCK_BYTES, size - target.tell()))):
            if block.count(0) < len(block):
                target.write(block)
            else:
                target.seek(len(block), os.SEEK_CUR)
    target.truncate()


@contextmanager
def claimed(disk: Path) -> Iterator[IO[bytes]]:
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
def created(file: Path) -> Iterator[IO[bytes]]:
    """Create an image file, and remove it if the block fails. It is private, since it may get a token and passwords."""
    file.touch(0o600, exist_ok=False)
    try:
        with file.open("r+b", buffering=0) as target:
            yield target
    except BaseException:
        file.unlink()
        raise


def write(image: Path, target: IO[bytes], on_read: Progress) -> tuple[int, str]:
    """Write the unpacked image; returns the bytes written and their SHA-256 in hex.

    `on_read` is called with the number of bytes read from the image file so far.
    """
    digest = sha256()
    size = 0
    with opened(image) as (source, position):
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


def verify(target: IO[bytes], size: int, digest: str, on_read: Progress) -> None:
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
    with opened(image) as (source, _):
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
