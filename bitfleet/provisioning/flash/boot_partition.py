"""Reads and writes the FAT boot partition of an image, a card or a mounted folder, without root and without mounting.

Images and cards are accessed with mtools; for a card, the user needs write access to its device.

The partition table is an MBR, as a board's firmware expects: four entries of 16 bytes from byte 446 on (kind at 4,
first sector at 8, sector count at 12, little endian), then 55 AA.
"""

import os
import shutil
import struct
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Protocol

from bitfleet.provisioning.flash import FlashError
from bitfleet.provisioning.flash.disks import UNPACKERS, Disk, is_block

SECTOR_BYTES: Final = 512
FAT: Final = frozenset({0x01, 0x04, 0x06, 0x0B, 0x0C, 0x0E, 0xEF})
GPT: Final = 0xEE


@dataclass(frozen=True, slots=True)
class Partition:
    """A partition, with its start and size in bytes."""

    kind: int
    start: int
    size: int

    @property
    def end(self) -> int:
        return self.start + self.size


def read_table(head: bytes, what: str) -> Sequence[Partition]:
    """Parse the partitions in a first sector. `what` names the disk in error messages."""
    if head[510:SECTOR_BYTES] != b"\x55\xaa":
        raise FlashError(f"{what}: no partition table found: expected the image of a whole card")
    entries = (struct.unpack_from("<4xB3xII", head, 446 + 16 * index) for index in range(4))
    found = [Partition(kind, start * SECTOR_BYTES, size * SECTOR_BYTES) for kind, start, size in entries if kind]
    if not found or found[0].kind == GPT:
        raise FlashError(f"{what}: expected an MBR partition table, which boards' firmware reads")
    return found


def boot_partition(head: bytes, what: str) -> Partition:
    """The first FAT partition."""
    found = next((one for one in read_table(head, what) if one.kind in FAT), None)
    if found is None:
        raise FlashError(f"{what}: no FAT partition to boot from")
    return found


class BootPartition(Protocol):
    """The root folder of a boot partition."""

    def names(self) -> set[str]: ...

    def read(self, name: str) -> bytes: ...

    def write(self, name: str, content: bytes | Path) -> None:
        """Make or replace a file, from bytes or from another file."""
        ...


@dataclass(frozen=True)
class Mounted:
    """A boot partition that is mounted, for example at /media/ada/bootfs."""

    folder: Path

    def names(self) -> set[str]:
        return {path.name for path in self.folder.iterdir()}

    def read(self, name: str) -> bytes:
        return (self.folder / name).read_bytes()

    def write(self, name: str, content: bytes | Path) -> None:
        """Write a file and flush it to the card, because people remove cards without unmounting them."""
        data = content if isinstance(content, bytes) else content.read_bytes()  # which may be this very file
        with (self.folder / name).open("wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())


@dataclass(frozen=True)
class Inside:
    """A boot partition at byte offset `start` of an image or an unmounted card."""

    disk: Path
    start: int

    def names(self) -> set[str]:
        listed = self._run("mdir", "-b", "::/").decode()
        return {line.removeprefix("::/").rstrip("/") for line in listed.splitlines()}

    def read(self, name: str) -> bytes:
        return self._run("mtype", f"::/{name}")

    def write(self, name: str, content: bytes | Path) -> None:
        source, sent = ("-", content) if isinstance(content, bytes) else (str(content), b"")
        self._run("mcopy", "-o", source, f"::/{name}", sent=sent)
        if sent and self.read(name) != sent:  # mcopy cuts its input short without an error
            raise FlashError(f"the boot partition is full: {name} does not fit")

    def free_bytes(self) -> int:
        """Mdir groups the digits with spaces."""
        last_line = self._run("mdir", "::/").decode(errors="replace").strip().splitlines()[-1]
        return int("".join(filter(str.isdigit, last_line)))

    def _run(self, program: str, *arguments: str, sent: bytes = b"") -> bytes:
        if shutil.which(program) is None:
            raise FlashError(f"the program {program} is not installed: on Debian, apt-get install mtools")
        command = [program, "-i", f"{self.disk}@@{self.start}", *arguments]
        # Unlike Windows, mtools would reject a partition whose size is not a multiple of the track size.
        environment = {**os.environ, "MTOOLS_SKIP_CHECK": "1"}
        ran = subprocess.run(command, input=sent, capture_output=True, check=False, env=environment)
        if ran.returncode != 0:
            raise FlashError(f"{self.disk}: {ran.stderr.decode(errors='replace').strip()}")
        return ran.stdout


def find(target: Path) -> BootPartition:
    """Find the boot partition of an image, an unmounted card, or a mount point."""
    if target.is_dir():
        return Mounted(target)
    if target.suffix in UNPACKERS:
        raise FlashError(f"{target}: compressed; unpack it first, or write it to a card and pass the card")
    if is_block(target) and (mounts := Disk.look(target).mounts):
        raise FlashError(f"{target}: mounted; name its boot partition's folder instead, one of {', '.join(mounts)}")
    with target.open("rb") as file:
        return Inside(target, boot_partition(file.read(SECTOR_BYTES), str(target)).start)
