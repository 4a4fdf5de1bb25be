"""Reads text files with a picture on each line, such as `a.jpg 3`, as Caffe and Datumaro write them."""

import re
from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Final

from bitfleet.datasets.class_folders import PICTURES, part_of
from bitfleet.datasets.sheet import Sheet

_SUFFIXES: Final = "|".join(suffix[1:] for suffix in PICTURES)
_NAME_AND_REST: Final = re.compile(rf"""["']?(.+?\.(?:{_SUFFIXES}))["']?(?:[\s,;|:]+(.*))?""", re.IGNORECASE)
_NUMBER_FIRST: Final = re.compile(rf"(\d+)\s+(\S+/.+\.(?:{_SUFFIXES}))", re.IGNORECASE)
_NAME_AND_NUMBERS: Final = re.compile(r"(\S+)((?:\s+-?\d+)+)")
_LINE: Final = re.compile(r"^.*$", re.MULTILINE)
_SAMPLE_LINES: Final = 100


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
