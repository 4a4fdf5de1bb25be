"""Unpacks a zip file of pictures into the cache, once for all programs and until the file changes.

The names whose encoding it does not state are remembered, since they may have been misread.
"""

import fcntl
import lzma
import os
import re
import shutil
import stat
import struct
import time
import zlib
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final
from zipfile import BadZipFile, ZipFile, ZipInfo, is_zipfile

from bitfleet.common.files.cache import UNPACKED, delete_expired, hold_entry, working_folder
from bitfleet.datasets.dataset import DataError
from bitfleet.protocol.classifier.class_names import is_text

# --- Names ---
# Windows writes names in its local code page, and does not say which. They are read as code page 437, as the format
# prescribes. That keeps different names apart, which is enough for a file, but not for a class.

UNSTATED_FILE: Final = ".names-without-encoding"
"""In each unpacked folder. A slash follows each name, since no name contains one."""
_UTF_8_FLAG: Final = 1 << 11
_UNIX_SYSTEMS: Final = frozenset({3, 19})
"""The values of `create_system` for Linux and macOS."""
_UNICODE_PATH: Final = 0x7075
"""The extra field in which 7-Zip, WinRAR and Info-ZIP repeat a name in UTF-8."""
_FIELD_HEADER: Final = struct.Struct("<HH")
_SECOND_BYTE: Final = re.compile(rb"([\x81-\xfe])\\")
"""In the code pages of Japan and China, a character's second byte may be that of a backslash."""


@dataclass(frozen=True, slots=True)
class _ZipNames:
    """The names of a zip file's members.

    Attributes:
        paths: one for each member, with slashes.
        unstated: the names of the files and folders that may be misread.
    """

    paths: list[str]
    unstated: set[str]


def _read_names(members: Sequence[ZipInfo]) -> _ZipNames:
    """Raises ValueError for a name that is not in its stated encoding."""
    stated = [_stated_name(member) for member in members]
    others = [_name_bytes(member) for member, name in zip(members, stated, strict=True) if name is None]
    are_utf_8 = all(map(_is_utf_8, others))  # a single name in a code page may be valid UTF-8 by chance
    has_slashes = any("/" in member.orig_filename for member in members)
    names = _ZipNames([], set())
    for member, name in zip(members, stated, strict=True):
        if name is not None:
            names.paths.append(name.replace("\\", "/"))
            continue
        may_be_utf_8 = are_utf_8 or member.create_system in _UNIX_SYSTEMS
        parts = []
        for part in _name_bytes(member).split(b"/"):
            if part.isascii() or (may_be_utf_8 and _is_utf_8(part)):  # macOS writes UTF-8 without saying so
                parts += part.decode().split("\\")
            else:
                misread = _split_code_page(part, has_slashes=has_slashes)
                names.unstated.update(each for each in misread if not each.isascii())
                parts += misread
        names.paths.append("/".join(parts))
    return names


def _split_code_page(name: bytes, *, has_slashes: bool) -> list[str]:
    """Some programs separate folders with backslashes. One that may be half of a character becomes a wide one."""
    if has_slashes:
        name = _SECOND_BYTE.sub(rb"\1/", name)
    return name.decode("cp437").replace("/", "\uff3c").split("\\")


def _stated_name(member: ZipInfo) -> str | None:
    """Python reads the Unicode path only from version 3.12. Its checksum tells whether the file was renamed since."""
    if member.flag_bits & _UTF_8_FLAG:
        return member.filename
    version_and_checksum = struct.pack("<BI", 1, zlib.crc32(_name_bytes(member)))
    at = 0
    while at + _FIELD_HEADER.size <= len(member.extra):
        kind, size = _FIELD_HEADER.unpack_from(member.extra, at)
        at += _FIELD_HEADER.size + size
        data = member.extra[at - size : at]
        if kind == _UNICODE_PATH and data.startswith(version_and_checksum):
            return data.removeprefix(version_and_checksum).decode() or None
    return None


def _name_bytes(member: ZipInfo) -> bytes:
    return member.orig_filename.encode("cp437")


def _is_utf_8(name: bytes) -> bool:
    return is_text(name.decode(errors="surrogateescape"))


def _note_unstated(folder: Path, names: Iterable[str]) -> None:
    """Add to the list of an unpacked folder. It has one already if it was packed from such a folder."""
    with (folder / UNSTATED_FILE).open("a", encoding="utf-8", newline="") as file:
        file.writelines(f"{name}/" for name in names)


def unstated_names(folder: Path) -> frozenset[str]:
    """Return the names below a folder that may be misread. There are none unless it was unpacked from a zip file."""
    with suppress(OSError):
        return frozenset((folder / UNSTATED_FILE).read_bytes().decode(errors="replace").split("/")[:-1])
    return frozenset()


# --- Unpacking ---

MAX_BYTES: Final = 20_000_000_000
"""An archive may unpack to this much, and to half of the free disk space."""
MAX_FILES: Final = 500_000
"""Their list takes 250 MB of memory."""
MAX_DEPTH: Final = 100
"""Python creates, lists and deletes nested folders by recursion."""
_BLOCK_BYTES: Final = 4096
"""What the smallest file or folder takes on a disk."""
_ENCRYPTED: Final = 1
"""A flag of a member."""
_DAMAGED: Final = (BadZipFile, EOFError, NotImplementedError, ValueError, lzma.LZMAError, zlib.error)


def is_archive(path: Path) -> bool:
    """Whether it is a zip file of anything but NumPy's arrays. One that is called `.zip` may be damaged."""
    if not path.is_file() or path.suffix == ".npz":
        return False
    if not is_zipfile(path):
        return path.suffix.lower() == ".zip"
    with suppress(OSError), path.open("rb") as file:
        head = file.read(30)  # the first member's header; reading the whole list would slow down every scan
        return not file.read(int.from_bytes(head[26:28], "little")).endswith(b".npy")
    return True


def unpacked(archive: Path) -> Path:
    """Return the folder with the archive's files, which stays while this program runs.

    Raises:
        DataError: it is damaged, encrypted or too large, a path leaves it, or the cache cannot be written.
    """
    try:
        found = archive.stat()
        place = hold_entry(working_folder(UNPACKED) / sha256(os.fsencode(archive.resolve())).hexdigest()[:12])
        folder = place / f"{found.st_size:x}-{found.st_mtime_ns:x}" / archive.name
        if not _is_unpacked(folder):
            delete_expired(UNPACKED)  # the space may be needed
            _unpack_once(archive, folder)
    except _DAMAGED as error:
        raise DataError(f"{archive}: damaged or unsupported zip file ({error}); unpack it yourself") from error
    except OSError as error:
        raise DataError(f"{archive}: cannot be unpacked ({error}); unpack it yourself") from error
    return folder


def _is_unpacked(folder: Path) -> bool:
    """A copy without this file is from an earlier version, and may have merged folders."""
    return (folder / UNSTATED_FILE).exists()


def _unpack_once(archive: Path, folder: Path) -> None:
    """Replace what was unpacked from this path before. The folder appears only when it is complete."""
    place = folder.parent.parent
    with (place / "lock").open("ab") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if _is_unpacked(folder):
            return
        for old in filter(Path.is_dir, place.iterdir()):
            shutil.rmtree(old)
        partial = place / "partial"
        try:
            (partial / folder.name).mkdir(parents=True)
            _unpack(archive, partial / folder.name)
            partial.rename(folder.parent)
        finally:
            shutil.rmtree(partial, ignore_errors=True)


def _unpack(archive: Path, folder: Path) -> None:
    """Write plain files only. `ZipFile` never reads more of a member than its declared size."""
    with ZipFile(archive) as opened:
        members = opened.infolist()
        names = _read_names(members)
        files = {member: name for member, name in zip(members, names.paths, strict=True) if not name.endswith("/")}
        for member, name in files.items():
            _check_member(archive, member, name)
        _check_size(archive, files, shutil.disk_usage(folder).free)
        for member, name in files.items():
            path = folder / name
            path.parent.mkdir(parents=True, exist_ok=True)
            with opened.open(member) as source, path.open("xb") as file:
                shutil.copyfileobj(source, file)
            written_s = time.mktime((*member.date_time, 0, 0, -1))  # it may be the only sign of the picture's day
            os.utime(path, (written_s, written_s))
    _note_unstated(folder, names.unstated)


def _check_member(archive: Path, member: ZipInfo, name: str) -> None:
    if re.match(r"/|[A-Za-z]:/", name) or ".." in name.split("/"):
        raise DataError(f"{archive}: the path {name[:200]!r} leaves the archive; nothing was unpacked")
    if (depth := name.count("/")) > MAX_DEPTH:
        raise DataError(f"{archive}: {name[:40]!r}… is {depth:,} folders deep, expected at most {MAX_DEPTH}")
    if stat.S_ISLNK(member.external_attr >> 16):
        raise DataError(f"{archive}: {name[:200]!r} is a link, expected only files; nothing was unpacked")
    if member.flag_bits & _ENCRYPTED:
        raise DataError(f"{archive}: it has a password; unpack it yourself")


def _check_size(archive: Path, files: Mapping[ZipInfo, str], free_bytes: int) -> None:
    if len(files) > MAX_FILES:
        raise DataError(f"{archive}: {len(files):,} files, expected at most {MAX_FILES:,}; unpack it yourself")
    folders = sum(folder.count("/") + 1 for folder in {name.rpartition("/")[0] for name in files.values()})
    size_bytes = sum(max(member.file_size, _BLOCK_BYTES) for member in files) + folders * _BLOCK_BYTES
    limit_bytes = min(MAX_BYTES, free_bytes // 2)
    if size_bytes > limit_bytes:
        raise DataError(
            f"{archive}: unpacks to {size_bytes / 1e6:,.0f} MB, expected at most {limit_bytes / 1e6:,.0f} MB (half of"
            f" the free disk space, up to {MAX_BYTES / 1e9:.0f} GB); unpack it yourself"
        )
