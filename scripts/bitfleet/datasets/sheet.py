"""The form into which every label file is read: a header and rows of text."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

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
