"""Display names for devices and groups: one line of text in any script."""

import re
from typing import Final
from unicodedata import normalize

from bitfleet.aggregator.errors import CommandRefused, Fault

LONGEST: Final = 64
PATTERN: Final = r"^[^\x00-\x1f\x7f-\x9f\u2028\u2029*?\[]{0,64}$"
"""Display names exclude line breaks, control characters and the wildcards of `export --group`."""


def checked(text: str, what: str) -> str:
    """Validate and normalize the display name of a device or group. It may be empty.

    Raises:
        CommandRefused: INVALID, it is too long or has characters that `PATTERN` excludes.
    """
    name = text.strip()
    if re.fullmatch(PATTERN, name) is None:
        raise CommandRefused(
            Fault.INVALID,
            f"{what} {name[:LONGEST]!r}: expected up to {LONGEST} characters on one line, and none of * ? [",
        )
    return normalize("NFC", name)
