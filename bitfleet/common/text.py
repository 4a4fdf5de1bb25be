"""Keeps the text of users and devices harmless in Markdown, spreadsheets and logs."""

import csv
import io
import logging
import re
from collections.abc import Iterable, Sequence
from typing import Final

from bitfleet.protocol.text import printable

_WORD: Final = r"[^\W_]+(?:(?:-|(?<=\d)\.(?=\d))[^\W_]+)*"
_WORDS: Final = re.compile(f"(?:{_WORD}(?:,? {_WORD})*)?")
"""Text that no Markdown renderer can interpret as markup, a link, a mention or an emoji code."""
FORMULA: Final = re.compile(r"""(^|;)(?='*[\s"]*[-=+@\uff0d\uff1d\uff0b\uff20])""")
"""Where a spreadsheet would see a formula begin. In many locales it splits cells at semicolons.

Text that already has a `'` there matches too, so that the escaping can be undone.
"""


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


def _spreadsheet_cell(text: str) -> str:
    """Make text printable, and put `'` before anything that looks like a formula."""
    return FORMULA.sub(r"\1'", printable(text))


class OneLine(logging.Formatter):
    """A log formatter that escapes control characters, so that every message takes exactly one line."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        return printable(super().formatMessage(record))

    def format(self, record: logging.LogRecord) -> str:
        """Indent the traceback, so that line breaks in an error message cannot forge a log line."""
        line, *below = super().format(record).split("\n")
        return "\n".join([line, *(f"    {printable(each)}" for each in below)])


# --- CSV tables that are safe to open in a spreadsheet ---

EXCEL_HELP: Final = "With --csv: begin the table with the byte order mark that Excel needs for accents."
EXCEL_WITHOUT_TABLE: Final = "--excel says how to write a table: expected it with --csv FILE"
_ESCAPED: Final = re.compile(FORMULA.pattern.replace("(^|;)", "(^|;)'"))


def csv_text(rows: Iterable[Iterable[object]], *, quote_all: bool = False) -> str:
    """Write a line for each row. Text that looks like a formula is prefixed with `'`, and numbers stay numbers."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_ALL if quote_all else csv.QUOTE_MINIMAL)
    for row in rows:
        writer.writerow(_spreadsheet_cell(cell) if isinstance(cell, str) else cell for cell in row)
    return text.getvalue()


def excel_note(table: object) -> str:
    """For a table that is not ASCII. Excel reads UTF-8 only after a byte order mark, which breaks simple readers."""
    return f"{table} has characters that Excel would show wrongly: to open it there, add --excel"


def unescape_cell(cell: str) -> str:
    """Remove each `'` that `csv_text` has put before a formula."""
    return _ESCAPED.sub(r"\1", cell) if "'" in cell else cell
