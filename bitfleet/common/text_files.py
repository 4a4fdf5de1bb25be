"""Decode text files in UTF-8, or in UTF-16 with a byte-order mark, and parse settings files.

Standard: WHATWG Encoding, "decode" (https://encoding.spec.whatwg.org/#decode).
"""

import re
import tomllib
import unicodedata
from pathlib import Path
from typing import Any, Final

import webencodings

from bitfleet.protocol.errors import ProtocolError

IN_EXCEL: Final = '(in Excel, choose "CSV UTF-8")'
"""Follows the message of `NotText` if the file is a table."""
MAX_SETTINGS_BYTES: Final = 1 << 18
"""Several times the size of a file that lists a thousand classes."""
_MAX_DEPTH: Final = 16
"""No setting needs half as many levels of lists and tables."""
_INTEGERS: Final = range(-(1 << 63), 1 << 63)
"""Those of TOML, and of the databases."""
_TOO_DEEP: Final = f"lists or tables are nested too deeply: expected at most {_MAX_DEPTH} levels"
_TOO_LONG: Final = "a number is too long: expected at most 64 bits"
_ENDLESS_KEY: Final = re.compile(r"""(?:\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+){64}""")
"""A key such as `a.a.a…`, for which tomllib needs quadratic time and memory."""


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
    if len(data) > MAX_SETTINGS_BYTES:
        raise NotText(f"too large for a settings file: expected at most {MAX_SETTINGS_BYTES:,} bytes")
    text = text_of(data)
    if _ENDLESS_KEY.search(text):
        raise NotText(_TOO_DEEP)
    try:
        table = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        place = re.search(r"at line (\d+), column (\d+)", str(error))
        found = text.split("\n")[int(place[1]) - 1][int(place[2]) - 1 :][:1] if place else ""
        raise NotText(f"not TOML: {error}{_cure(found)}") from None
    except RecursionError:
        raise NotText(_TOO_DEEP) from None
    except ValueError:  # from int(), beyond Python's limit on digits
        raise NotText(_TOO_LONG) from None
    if problem := find_excess(table):
        raise NotText(problem)
    return table


def find_excess(settings: dict[str, Any]) -> str:
    """Describe a value that is too deeply nested or too long for any setting. Empty if there is none."""
    pending = [(key, value, 1) for key, value in settings.items()]
    while pending:
        key, value, depth = pending.pop()
        if isinstance(value, int) and value not in _INTEGERS:
            return f"{key}: {_TOO_LONG}"
        if isinstance(value, dict | list):
            if depth > _MAX_DEPTH:
                return f"{key}: {_TOO_DEEP}"
            inner = value.items() if isinstance(value, dict) else ((key, item) for item in value)
            pending += [(name, item, depth + 1) for name, item in inner]
    return ""


def _cure(found: str) -> str:
    if found and found in "“”„‘’‚«»":
        return f'; replace the curly quotes with straight ones: {found} with "'
    if found.isascii():
        return ""
    if found.isalnum():
        return f'; put a name with {found} in quotes, as in region."tür"'
    return f"; replace the character U+{ord(found):04X} ({unicodedata.name(found, 'unnamed').lower()}) with a plain one"


def read_settings_bytes(path: Path, limit_bytes: int = MAX_SETTINGS_BYTES) -> bytes:
    """Read one byte more than the limit at most, so that the parser rejects a longer file. It may be a pipe."""
    with path.open("rb") as file:
        return file.read(limit_bytes + 1)
