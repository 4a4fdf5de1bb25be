"""Escapes what a name from a device or a user could hide, or do to a terminal."""

from typing import Final
from unicodedata import bidirectional, category, combining

JOINERS: Final = "\u200c\u200d"
"""Zero-width non-joiner and joiner."""
BLANK: Final = frozenset("\u034f\u115f\u1160\u17b4\u17b5\u180b\u180c\u180d\u180f\u2800\u3164\uffa0")
"""Invisible letters and marks, which could hide in a name."""
SYMBOLS: Final = frozenset({"So", "Sm", "Sk"})
"""Categories that emoji are made of."""
VIRAMA: Final = 9
"""Combining class of the mark that joins consonants of Indian scripts."""


def printable(text: str) -> str:
    """Escape control and invisible characters, such as line breaks, ESC and direction overrides.

    Zero-width joiners are kept where a script or an emoji needs them.
    """
    if text.isprintable() and BLANK.isdisjoint(text):
        return text
    return "".join(
        one if _is_shown(one, text[at - 1 : at], text[at + 1 : at + 2]) else one.encode("unicode_escape").decode()
        for at, one in enumerate(text)
    )


def _is_shown(one: str, before: str, after: str) -> bool:
    if one in JOINERS:
        return bool(before and after) and _joins(before, after)
    return (one.isprintable() and one not in BLANK) or category(one) == "Zs"


def _joins(before: str, after: str) -> bool:
    """Whether a joiner between these two changes how they are written."""
    emoji = category(after) in SYMBOLS and (category(before) in SYMBOLS or before == "\ufe0f")
    arabic = bidirectional(after) == "AL" and bidirectional(before) in {"AL", "NSM"}
    return emoji or arabic or combining(before) == VIRAMA
