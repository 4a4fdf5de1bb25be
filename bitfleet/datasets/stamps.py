"""Identifies the version of a file without opening it."""

import os
from collections.abc import Iterable
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import Final

STAMP_BYTES: Final = 16
MOUNTS: Final = Path("/proc/self/mountinfo")
_WITHOUT_INODES: Final = ("9p", "cifs", "exfat", "fuse", "msdos", "smb", "vboxsf", "vfat", "virtiofs")
"""File systems that may invent other inode numbers whenever they are mounted, or in between."""


def stamps_of(paths: Iterable[Path | str]) -> list[bytes]:
    """Return `STAMP_BYTES` for each file.

    Name, size and modification time are not enough: files from one archive can share all three. The time of the last
    change tells an overwritten file, and the inode one whose folder has taken another's place.
    """
    unstable = _devices_without_inodes()
    return [_stamp(path, unstable) for path in paths]


def _stamp(path: Path | str, unstable: set[int]) -> bytes:
    try:
        found = os.stat(path)  # noqa: PTH116 (twice as fast, and there may be 100,000 files)
        inode = 0 if found.st_dev in unstable else found.st_ino
        state = f"{path}\0{found.st_size} {found.st_mtime_ns} {found.st_ctime_ns} {inode}"
    except OSError:
        state = f"{path}"
    return blake2b(state.encode(errors="surrogateescape"), digest_size=STAMP_BYTES).digest()


def _devices_without_inodes() -> set[int]:
    devices = set[int]()
    with suppress(OSError):
        for mount in MOUNTS.read_text(encoding="utf-8", errors="replace").split("\n"):
            if mount.partition(" - ")[2].startswith(_WITHOUT_INODES):
                major, minor = mount.split()[2].split(":")
                devices.add(os.makedev(int(major), int(minor)))
    return devices
