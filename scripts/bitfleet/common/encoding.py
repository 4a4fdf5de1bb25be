"""Handles terminals without UTF-8, such as a Raspberry Pi's with the locale `en_GB`."""

import codecs
import io
import sys
from typing import Final

NOT_UTF_8: Final = "is not valid UTF-8: set the terminal to UTF-8, or save the script as UTF-8"
_HANDLER: Final = "bitfleet-plain"
_PLAIN: Final = {
    **dict.fromkeys("–—−─━·", "-"),
    **dict.fromkeys("‘’", "'"),
    **dict.fromkeys("“”", '"'),
    **dict.fromkeys("\u00a0\u2009\u202f", " "),
    **dict.fromkeys("µμ", "u"),
    **dict.fromkeys("•●⠋⠙⠹⠸⠼⠴⠦⠧⠇⠏", "*"),
    **dict(zip("≤≥≈±×→←…✓✗°εδ", "<= >= ~ +/- x -> <- ... ok x deg epsilon delta".split(), strict=True)),  # noqa: SIM905
}


def is_undecodable(argument: str) -> bool:
    """Python puts a lone surrogate in place of each byte that it cannot decode."""
    return any("\udc80" <= character <= "\udcff" for character in argument)


def replace_unprintable() -> None:
    """Make standard output and error replace the characters that their encoding lacks."""
    codecs.register_error(_HANDLER, _replaced)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and codecs.lookup(stream.encoding).name != "utf-8":
            stream.reconfigure(errors=_HANDLER)


def _replaced(error: UnicodeError) -> tuple[str | bytes, int]:
    """Other characters are escaped, so that names stay distinct. A file name's undecoded bytes pass through."""
    assert isinstance(error, UnicodeEncodeError)
    character = error.object[error.start]
    errors = "surrogateescape" if is_undecodable(character) else "backslashreplace"
    return _PLAIN.get(character) or character.encode("ascii", errors), error.start + 1
