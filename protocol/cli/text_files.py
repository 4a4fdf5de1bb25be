"""Decode text files in UTF-8, or in UTF-16 with a byte-order mark, and parse settings files.

Standard: WHATWG Encoding, "decode" (https://encoding.spec.whatwg.org/#decode).
"""

import re
import tomllib
import unicodedata
from typing import Any, Final

import webencodings

from protocol.errors import ProtocolError

IN_EXCEL: Final = '(in Excel, choose "CSV UTF-8")'
"""Follows the message of `NotText` if the file is a table."""


class NotText(ProtocolError):
    """A file is in another encoding, or is not a settings file. The message gives the cause and the fix."""


def text_of(data: bytes) -> str:
    """Decode a file and convert its line endings to line feeds.

    A legacy code page such as Windows-1252 is rejected: in a short file, detectors often take one for another, which
    would silently change names.

    Raises:
        NotText: the data is neither UTF-8, nor UTF-16 with a byte-order mark.
    """
    try:
        text: str = webencodings.decode(data, "utf-8", errors="strict")[0]
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(error.encoding).count("\n") + 1
        found = error.object[error.start : error.start + 1].hex()
        raise NotText(
            f"line {line} has the byte {found}, which is not {error.encoding.upper()}: save the file as UTF-8"
        ) from error
    if "\0" in text[:2]:  # elsewhere, zeros may be padding
        raise NotText("it begins with zero bytes, as UTF-32 and binary files do: save the file as UTF-8")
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
