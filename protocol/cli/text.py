"""Format text for display, escaping anything that users or devices could inject."""

import logging
import re
from collections.abc import Iterable, Sequence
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

_WORD: Final = r"[^\W_]+(?:(?:-|(?<=\d)\.(?=\d))[^\W_]+)*"
_WORDS: Final = re.compile(f"(?:{_WORD}(?:,? {_WORD})*)?")
"""Text that no Markdown renderer can interpret as markup, a link, a mention or an emoji code."""
FORMULA: Final = re.compile(r"""(^|;)(?='*[\s"]*[-=+@\uff0d\uff1d\uff0b\uff20])""")
"""Where a spreadsheet would see a formula begin. In many locales it splits cells at semicolons.

Text that already has a `'` there matches too, so that the escaping can be undone.
"""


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


def markdown(text: str) -> str:
    """Make `text` safe for a Markdown line or table cell. Anything but plain words becomes a code span.

    Backticks follow CommonMark 0.31, section 6.1. A vertical bar would end a cell even inside a code span, so it is
    escaped like a control character.
    """
    text = printable(text).replace("|", r"\x7c")
    if _WORDS.fullmatch(text):
        return text
    fence = "`" * (1 + max(map(len, re.findall("`+", text)), default=0))
    room = " " if text[0] in "` " or text[-1] in "` " else ""
    return f"{fence}{room}{text}{room}{fence}"


def markdown_table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Join cells into a table. Text of users or devices must have passed through `markdown`."""
    header, *body = (f"| {' | '.join(row)} |" for row in (columns, *rows))
    return "\n".join([header, f"|{'---|' * len(columns)}", *body])


def spreadsheet_cell(text: str) -> str:
    """Make text printable, and put `'` before anything that looks like a formula."""
    return FORMULA.sub(r"\1'", printable(text))


def plural(count: int, noun: str) -> str:
    """Format a count with its noun: `1 epoch`, `2 epochs`."""
    return f"{count:,} {noun}" if count == 1 else f"{count:,} {noun}s"


def span(seconds: float) -> str:
    """Format a duration, rounded down, in the largest unit that fits at least twice: `47 s`, `90 min`, `3 d`."""
    whole_s = max(0, int(seconds))
    for unit, length_s in (("d", 86400), ("h", 3600), ("min", 60)):
        if whole_s >= 2 * length_s:
            return f"{whole_s // length_s} {unit}"
    return f"{whole_s} s"


class OneLine(logging.Formatter):
    """A log formatter that escapes control characters, so that every message takes exactly one line."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return printable(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        """Indent the traceback, so that line breaks in an error message cannot forge a log line."""
        line, *below = super().format(record).split("\n")
        return "\n".join([line, *(f"    {printable(each)}" for each in below)])
