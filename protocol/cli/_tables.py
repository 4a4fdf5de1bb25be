"""Write CSV tables that are safe to open in a spreadsheet, and undo their escaping."""

import csv
import io
import re
from collections.abc import Iterable
from typing import Final

from protocol.cli.text import FORMULA, spreadsheet_cell

_ESCAPED: Final = re.compile(FORMULA.pattern.replace("(^|;)", "(^|;)'"))


def csv_text(rows: Iterable[Iterable[object]], *, quote_all: bool = False) -> str:
    """Write a line for each row. Text that looks like a formula is prefixed with `'`, and numbers stay numbers."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_ALL if quote_all else csv.QUOTE_MINIMAL)
    for row in rows:
        writer.writerow(spreadsheet_cell(cell) if isinstance(cell, str) else cell for cell in row)
    return text.getvalue()


def csv_bytes(text: str) -> bytes:
    """Excel reads UTF-8 only after a byte order mark. ASCII gets none, since it breaks simple readers."""
    return text.encode("ascii" if text.isascii() else "utf-8-sig")


def unescape_cell(cell: str) -> str:
    """Remove each `'` that `csv_text` has put before a formula."""
    return _ESCAPED.sub(r"\1", cell) if "'" in cell else cell
