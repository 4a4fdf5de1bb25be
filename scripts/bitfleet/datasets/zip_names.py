"""Reads the names in a zip file, and remembers those whose encoding it does not state.

Windows writes names in its local code page, and does not say which. They are read as code page 437, as the format
prescribes. That keeps different names apart, which is enough for a file, but not for a class.
"""

import re
import struct
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final
from zipfile import ZipInfo

from bitfleet.protocol.classifier.class_names import is_text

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
class ZipNames:
    """The names of a zip file's members.

    Attributes:
        paths: one for each member, with slashes.
        unstated: the names of the files and folders that may be misread.
    """

    paths: list[str]
    unstated: set[str]


def read_names(members: Sequence[ZipInfo]) -> ZipNames:
    """Raises ValueError for a name that is not in its stated encoding."""
    stated = [_stated_name(member) for member in members]
    others = [_name_bytes(member) for member, name in zip(members, stated, strict=True) if name is None]
    are_utf_8 = all(map(_is_utf_8, others))  # a single name in a code page may be valid UTF-8 by chance
    has_slashes = any("/" in member.orig_filename for member in members)
    names = ZipNames([], set())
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


def note_unstated(folder: Path, names: Iterable[str]) -> None:
    """Add to the list of an unpacked folder. It has one already if it was packed from such a folder."""
    with (folder / UNSTATED_FILE).open("a", encoding="utf-8", newline="") as file:
        file.writelines(f"{name}/" for name in names)


def unstated_names(folder: Path) -> frozenset[str]:
    """Return the names below a folder that may be misread. There are none unless it was unpacked from a zip file."""
    with suppress(OSError):
        return frozenset((folder / UNSTATED_FILE).read_bytes().decode(errors="replace").split("/")[:-1])
    return frozenset()
