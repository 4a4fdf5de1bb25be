"""Inspects a disk such as /dev/sdb through /sys, and decides whether it is safe to overwrite.

In addition, `write.py` opens disks exclusively, which fails for any disk that is in use.
"""

import os
import re
import shutil
import stat
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final, Self

from bitfleet.common.spelling import spell
from bitfleet.provisioning.flash import FlashError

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
