"""Decode text files in UTF-8 or UTF-16, with or without a byte-order mark, and with any line endings.

Standards: Unicode 16, section 23.8 "Byte Order Mark"; RFC 3629 for UTF-8.
"""

import codecs
import re
import tomllib
import unicodedata
from typing import Any, Final

from protocol.errors import ProtocolError

_MARKS: Final = (
    (codecs.BOM_UTF8, "utf-8"),
    (codecs.BOM_UTF32_LE, "utf-32-le"),  # must come first: it starts with the UTF-16 mark
    (codecs.BOM_UTF16_LE, "utf-16-le"),
    (codecs.BOM_UTF16_BE, "utf-16-be"),
)


class NotText(ProtocolError):
    """A file's encoding is unknown, or it is not TOML. The message gives the line and the fix."""


def text_of(data: bytes) -> str:
    """Decode a file and convert its line endings to line feeds.

    A legacy code page such as Windows-1252 is rejected, because it cannot be detected reliably.

    Raises:
        NotText: the data is not UTF-8 and has no byte-order mark for another encoding.
    """
    mark, encoding = next(((mark, name) for mark, name in _MARKS if data.startswith(mark)), (b"", "utf-8"))
    try:
        text = data[len(mark) :].decode(encoding)
    except UnicodeDecodeError as error:
        before = error.object[: error.start]
        line = before.decode(encoding, "replace").count("\n") + 1
        found = error.object[error.start : error.start + 1].hex()
        raise NotText(
            f"line {line} has the byte {found}, which is not {encoding.upper()}: save the file as UTF-8"
        ) from error
    return text.replace("\r\n", "\n").replace("\r", "\n")


def toml_of(data: bytes) -> dict[str, Any]:
    """Parse a settings file. Raises NotText, with the cure if a word processor or a keyboard is the likely cause."""
    text = text_of(data)
    try:
        return tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"at line (\d+), column (\d+)", str(error))
        found = text.split("\n")[int(place[1]) - 1][int(place[2]) - 1 :][:1] if place else ""
        raise NotText(f"not TOML: {error}{_cure(found)}") from None


def _cure(found: str) -> str:
    if found and found in "“”„‘’‚«»":
        return f'; replace the curly quotes with straight ones: {found} with "'
    if found.isascii():
        return ""
    if found.isalnum():
        return f'; put a name with {found} in quotes, as in region."tür"'
    return f"; replace the character U+{ord(found):04X} ({unicodedata.name(found, 'unnamed').lower()}) with a plain one"
