"""Reads CSV files as spreadsheets save them, with any common delimiter."""

import csv
import io
from collections import Counter
from collections.abc import Iterator
from itertools import islice
from typing import Final

from bitfleet.common.text import unescape_cell

DELIMITERS: Final = ",;\t|"
_SAMPLE_LINES: Final = 100


def numbered_rows(text: str, delimiter: str = "") -> Iterator[tuple[int, list[str]]]:
    """Yield the line number and trimmed cells of each non-empty row. Raises csv.Error."""
    rows = csv.reader(io.StringIO(text), delimiter=delimiter or _delimiter(text), skipinitialspace=True)
    for row in rows:
        if any(cells := [unescape_cell(cell).strip() for cell in row]):
            yield rows.line_num, cells


def _delimiter(text: str) -> str:
    """Return the delimiter that splits the most lines into the same number of cells."""
    lines = list(islice(io.StringIO(text), _SAMPLE_LINES))

    def regular_lines(delimiter: str) -> int:
        widths = Counter(len(row) for row in csv.reader(lines, delimiter=delimiter))
        return max((count for width, count in widths.items() if width > 1), default=0)

    return max(DELIMITERS, key=lambda each: (regular_lines(each), each == "\t"))  # cells rarely contain tabs
