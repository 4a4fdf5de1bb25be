"""Breaks a message into lines between words. Addresses, paths and commands can still be copied."""

import re
from typing import Final

from rich.cells import cell_len
from rich.text import Text

_PROGRAM: Final = r"(?:bitfleet(?:-\w+)? [a-z-]+|(?:sudo|pip|pipx|uv|curl|docker|ffmpeg) \S+)"
_COMMAND: Final = re.compile(rf"(?:^\s*|(?<=: ))\s*(?={_PROGRAM}(?: (?!is |are |has |needs )|$))")
"""Where a command begins that takes the rest of the message."""
_QUANTITY: Final = r"\S*\d (?:%|m?s|min|h|[kMG]B|[mk]?J|Wh?)(?!\w)\S*"
_WORD: Final = re.compile(rf"\S*'{_PROGRAM}[^']*'\S*|{_QUANTITY}|\S+")
_ARGUMENT: Final = re.compile(r"""(?:'[^']*'|"[^"]*"|\S)+""")
_CONTINUED: Final = " \\"


def wrapped(text: Text, width: int) -> Text:
    """A word that is longer than `width` is left to the terminal. Commands continue after a backslash."""
    if text.cell_len <= width or "\n" in text.plain:
        return text
    command = _COMMAND.search(text.plain)
    if command is None:
        return Text("\n").join(_lines(text, _WORD, width))
    if not text.plain[: command.end()].strip():  # it is there to be copied, perhaps into a form or a script
        return text
    prose = _lines(text[: command.end()], _WORD, width)
    arguments = _lines(text[command.end() :], _ARGUMENT, width - len(_CONTINUED))
    return Text("\n").join([*prose, Text(f"{_CONTINUED}\n").join(arguments)])


def _lines(text: Text, word: re.Pattern[str], width: int) -> list[Text]:
    spans: list[tuple[int, int]] = []
    for start, end in _spans(text.plain, word, width):
        if spans and cell_len(text.plain[spans[-1][0] : end]) <= width:
            spans[-1] = spans[-1][0], end
        else:
            spans.append((start if spans else 0, end))
    return [text[start:end] for start, end in spans]


def _spans(text: str, word: re.Pattern[str], width: int) -> list[tuple[int, int]]:
    """A quoted command, or a number with its unit, counts as one word if it fits a line."""
    spans = []
    for found in word.finditer(text):
        if word is _WORD and cell_len(found[0]) > width:
            spans += [part.span() for part in re.compile(r"\S+").finditer(text, *found.span())]
        else:
            spans.append(found.span())
    return spans
