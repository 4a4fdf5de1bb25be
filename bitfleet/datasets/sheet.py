"""The form into which every label file is read, a header and rows of text, and the readers of plain text files."""

import csv
import io
import json
import re
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import islice
from pathlib import Path
from typing import Any, Final

from bitfleet.common.text import unescape_cell
from bitfleet.datasets.class_folders import PICTURES, part_of
from bitfleet.datasets.dataset import DataError

BOXES: Final = "expected one label for each picture; bounding boxes cannot be used"
GUESSES: Final = "it has a model's guesses, which are not labels"
_MAX_PADDING: Final = 5_000_000
"""Empty cells that may be added to make all rows equally long. They take 40 MB."""


@dataclass(frozen=True, slots=True)
class Sheet:
    """A table. Its header may be empty, and its rows may be short.

    Attributes:
        is_of_sites: whether it is in a format of camera traps, whose folders are sites and not classes.
        remarks: what was left out on purpose.
        lines: the line of each row, if the file has lines.
        singles: the only cell of each other line, by line: a title, or a picture without a label.
    """

    header: list[str]
    rows: list[list[str]]
    is_of_sites: bool = False
    remarks: Sequence[str] = ()
    lines: Sequence[int] = ()
    singles: Mapping[int, str] = field(default_factory=dict)

    def locate(self, path: Path, row: int) -> str:
        """Name a row's place for a message."""
        return f"{path}, line {self.lines[row]}" if len(self.lines) == len(self.rows) else f"{path}, row {row + 1}"


def sheet_of(path: Path, records: Sequence[Mapping[str, Any]]) -> Sheet:
    """Give each key a column. Raises DataError like `check_padding`."""
    header = list(dict.fromkeys(key for record in records for key in record))
    check_padding(path, len(header), [len(record) for record in records])
    return Sheet(header, [[cell_of(record.get(key)) for key in header] for record in records])


def cell_of(value: object) -> str:
    if value is None:
        return ""
    return value.strip() if isinstance(value, str) else json.dumps(value, ensure_ascii=False)


def check_padding(path: Path, columns: int, lengths: Sequence[int]) -> None:
    """Raise DataError if a small file would become a huge table."""
    if columns * len(lengths) - 2 * sum(lengths) > _MAX_PADDING:
        raise DataError(f"{path}: {columns:,} columns, of which most rows have only a few: delete the stray cells")


# --- CSV files as spreadsheets save them, with any common delimiter ---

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


# --- Lists with a picture on each line, such as `a.jpg 3`, as Caffe and Datumaro write them ---

_SUFFIXES: Final = "|".join(suffix[1:] for suffix in PICTURES)
_NAME_AND_REST: Final = re.compile(rf"""["']?(.+?\.(?:{_SUFFIXES}))["']?(?:[\s,;|:]+(.*))?""", re.IGNORECASE)
_NUMBER_FIRST: Final = re.compile(rf"(\d+)\s+(\S+/.+\.(?:{_SUFFIXES}))", re.IGNORECASE)
_NAME_AND_NUMBERS: Final = re.compile(r"(\S+)((?:\s+-?\d+)+)")
_LINE: Final = re.compile(r"^.*$", re.MULTILINE)


def numbered_lines(text: str) -> Iterator[tuple[int, str]]:
    """Yield the number and the trimmed text of each line that is neither empty nor a comment."""
    for number, found in enumerate(_LINE.finditer(text), 1):
        line = found[0].strip(" \t\xa0\x1a,;")
        if line and not line.startswith("# ") and line != "#":
            yield number, line


def has_delimiters(text: str) -> bool:
    """Whether most lines are rows of a table, and not separated by spaces."""
    sample = [line for _, line in islice(numbered_lines(text), _SAMPLE_LINES)]
    rests = [found[0].removeprefix(found[1]) if (found := _NAME_AND_REST.match(line)) else line for line in sample]
    return 2 * sum(re.search(r"[,;\t|]", rest) is not None for rest in rests) > len(sample)


def sheet_of_list(text: str) -> Sheet:
    """Give each line with a label a row. A label may have several words."""
    rows = []
    lines = []
    singles = {}
    labels: dict[str, str] = {}
    for number, line in numbered_lines(text):
        name, label = _name_and_label(line)
        if label:
            rows.append([name, labels.setdefault(label, label)])  # a million rows share a few labels
            lines.append(number)
        else:
            singles[number] = name
    sample = [label.split() for _, label in rows[:_SAMPLE_LINES]]
    has_filler = len(labels) > 1 and len({label.split()[0] for label in labels}) == 1  # as in `a.jpg is cat`
    if has_filler or _are_columns(sample):
        return Sheet([], [[name, *label.split()] for name, label in rows], lines=lines, singles=singles)
    is_of_splits = 2 * sum(part_of(words[0]) is not None for words in sample) > len(sample) > 0
    header = ["file", "split" if is_of_splits else "label"] if rows else []
    return Sheet(header, rows, lines=lines, singles=singles)


def _name_and_label(line: str) -> tuple[str, str]:
    if found := _NAME_AND_REST.fullmatch(line):
        if not found[2] and (numbered := _NUMBER_FIRST.fullmatch(line)):
            return numbered[2], ""  # the number may be a class, or count the lines
        return found[1], (found[2] or "").strip("\"'").strip()
    if found := _NAME_AND_NUMBERS.fullmatch(line):
        return found[1], found[2].strip()
    return line, ""


def _are_columns(rows: Sequence[Sequence[str]]) -> bool:
    """Whether the words after the names are separate values, as in `3 train`, and not a label such as `red fox`."""
    if not rows:
        return False
    width, count = Counter(map(len, rows)).most_common(1)[0]
    if width == 1 or 2 * count <= len(rows):
        return False
    columns = zip(*(row for row in rows if len(row) == width), strict=True)
    return any(all(word.isdecimal() or part_of(word) for word in column) for column in columns)
