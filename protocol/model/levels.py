"""The scale of brightness of pictures with more than eight bits (BF-295)."""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple, Self

from bitfleet.protocol.errors import Malformed

CAPABILITY: Final = "levels"
"""A device that reads pictures by an architecture's `levels` lists this among its codecs."""
_NUMBER: Final = r"-?\d{1,6}(?:\.\d{1,9})?(?:e[+-]\d\d)?"
PATTERN: Final = rf"{_NUMBER}\.\.{_NUMBER}"


class Levels(NamedTuple):
    """The range of values that is divided into 256 equal steps. It is written as `0..4096` for twelve bits."""

    black: float
    white: float

    @classmethod
    def parse(cls, text: str) -> Self:
        """Raises Malformed."""
        if re.fullmatch(PATTERN, text, re.ASCII):
            levels = cls(*map(float, text.split("..")))
            if levels.black < levels.white and str(levels) == text:
                return levels
        raise Malformed(f"levels {text[:32]!r}: expected the values of black and of white, such as 0..4096")

    def __str__(self) -> str:
        return f"{self.black:g}..{self.white:g}"


def covering(ranges: Iterable[Levels | None]) -> Levels | None:
    """Return the narrowest levels that include all of these, or None if there are none."""
    found = list(filter(None, ranges))
    if not found:
        return None
    return Levels(min(each.black for each in found), max(each.white for each in found))
