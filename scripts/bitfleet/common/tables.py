"""Write CSV tables that are safe to open in a spreadsheet, and undo their escaping."""

import csv
import io
import re
from collections.abc import Iterable
from typing import Final

from bitfleet.common.text import FORMULA, spreadsheet_cell

EXCEL_HELP: Final = "With --csv: begin the table with the byte order mark that Excel needs for accents."
EXCEL_WITHOUT_TABLE: Final = "--excel says how to write a table: expected it with --csv FILE"
_ESCAPED: Final = re.compile(FORMULA.pattern.replace("(^|;)", "(^|;)'"))


def csv_text(rows: Iterable[Iterable[object]], *, quote_all: bool = False) -> str:
    """Write a line for each row. Text that looks like a formula is prefixed with `'`, and numbers stay numbers."""
    text = io.StringIO()
    writer = csv.writer(text, quoting=csv.QUOTE_ALL if quote_all else csv.QUOTE_MINIMAL)
    for row in rows:
        writer.writerow(spreadsheet_cell(cell) if isinstance(cell, str) else cell for cell in row)
    return text.getvalue()


def excel_note(table: object) -> str:
    """For a table that is not ASCII. Excel reads UTF-8 only after a byte order mark, which breaks simple readers."""
    return f"{table} has characters that Excel would show wrongly: to open it there, add --excel"


def unescape_cell(cell: str) -> str:
    """Remove each `'` that `csv_text` has put before a formula."""
    return _ESCAPED.sub(r"\1", cell) if "'" in cell else cell
