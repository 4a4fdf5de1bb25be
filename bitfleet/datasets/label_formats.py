"""Recognizes the format of a label file, and reads it as a sheet."""

import csv
import json
import re
from collections.abc import Sequence
from dataclasses import replace
from itertools import compress, count
from pathlib import Path
from typing import Any, Final

from bitfleet.common.memory import usable_memory_bytes
from bitfleet.common.text_files import IN_EXCEL, NotText, text_of
from bitfleet.datasets import tool_exports
from bitfleet.datasets.class_folders import BINARY_TABLES, EDGE_IMPULSE, EXPORTS, LISTS
from bitfleet.datasets.dataset import DataError, OtherContent, UnusableLabels
from bitfleet.datasets.label_columns import IN_NAMES, LABEL_WORDS, PICTURE_WORDS, has_label_word, split_in, words_of
from bitfleet.datasets.picture_names import Mention, PictureIndex
from bitfleet.datasets.sheet import (
    GUESSES,
    Sheet,
    check_padding,
    has_delimiters,
    numbered_rows,
    sheet_of,
    sheet_of_list,
)
from bitfleet.datasets.tool_exports import annotated_rows, is_export, is_of_label_studio, rows_of_export

MAX_BYTES: Final = 1 << 28
"""Enough for a few million rows."""
_MEMORY_SHARE: Final = 16
"""A file takes many times its size once it is parsed."""
_NUMBERED_COLUMNS: Final = 16
"""Empty columns among the first ones stay, so that messages give the others their true numbers."""
_VALUE: Final = re.compile(r"\S")
EXPECTED_ROWS: Final = "expected a row with file name and class for each picture"
_AS_CSV: Final = "save it as CSV, with a file name and a label in each row"


def read_sheet(path: Path, pictures: PictureIndex) -> Sheet:
    """Raise DataError if the file is unreadable, or of an unknown kind."""
    name = path.name.lower()
    if is_label_list(path):
        text = read_label_text(path, pictures)
        return _of_rows(path, text, pictures) if has_delimiters(text) else sheet_of_list(text)
    if name.endswith((*BINARY_TABLES, *LISTS)):
        raise DataError(f"{path}: {path.suffix} files are not read: if it has labels, {_AS_CSV}")
    if name.endswith((EDGE_IMPULSE, ".xml")) or (name.endswith(".json") and is_export(path)):
        header, *rows = rows_of_export(path, read_label_text(path, pictures))
        sheet = Sheet(header, rows)
    elif name.endswith(EXPORTS):
        sheet = _of_json(path, _parsed(path, read_label_text(path, pictures)), pictures)
    else:
        sheet = _of_csv(path, pictures)
    if tool_exports.is_of_camtrap_dp(sheet):
        return _of_package(path, pictures)
    if tool_exports.is_of_timelapse(sheet):
        return tool_exports.of_timelapse(sheet)
    if is_of_label_studio(sheet.header):
        return replace(sheet, rows=annotated_rows(sheet.header, sheet.rows))
    return sheet


def is_label_list(path: Path) -> bool:
    """Whether a file has a name such as `train.txt`, `labels.txt` or `split.txt`."""
    is_named = split_in(path.stem) or has_label_word(path.stem) or words_of(path.stem) & {"split", "splits"}
    return path.suffix.lower() == ".txt" and bool(is_named)


def _of_package(path: Path, pictures: PictureIndex) -> Sheet:
    observations = path.with_name(tool_exports.CAMTRAP_OBSERVATIONS)
    media = path.with_name(tool_exports.CAMTRAP_MEDIA)
    if not (observations.is_file() and media.is_file()):
        raise UnusableLabels(f"{path}: Camtrap DP needs both {observations.name} and {media.name} in this folder")
    try:
        sheets = [_of_csv(each, pictures) for each in (observations, media)]
    except DataError as error:
        raise UnusableLabels(str(error)) from error
    return tool_exports.of_camtrap_dp(observations, *sheets)


def _parsed(path: Path, text: str) -> Any:
    """Parse one value, or a value on each line."""
    decoder = json.JSONDecoder()
    values = []
    end = 0
    try:
        while start := _VALUE.search(text, end):
            value, end = decoder.raw_decode(text, start.start())
            values.append(value)
    except (ValueError, RecursionError) as error:
        raise DataError(f"{path}: damaged JSON ({error})") from error
    is_document = len(values) == 1 and (path.suffix.lower() == ".json" or isinstance(values[0], list))
    return values[0] if is_document else values


def _of_json(path: Path, document: Any, pictures: PictureIndex) -> Sheet:
    match document:
        case {"detection_categories": _} | {"images": [{"detections": _}, *_]} | {"predictions": list()}:
            raise OtherContent(f"{path}: {GUESSES}")  # MegaDetector's or SpeciesNet's
        case {"images": _, "annotations": _}:
            return tool_exports.of_coco(path, document)
        case {"resources": _, "profile": str(profile)} if "camtrap" in profile:
            return _of_package(path, pictures)
        case list() if all(isinstance(each, dict) for each in document):
            return sheet_of(path, document)
        case list() if all(isinstance(each, str) for each in document):
            return Sheet([], [], singles=dict(enumerate(document, 1)))
        case dict() if any(pictures.find(list(document))):
            return sheet_of(path, [_record(name, value) for name, value in document.items()])
        case dict() if len(document) > 1 and all(map(_are_names, document.values())):
            return Sheet(["file", "key"], [[name, key] for key, names in document.items() for name in names])
    raise DataError(f"{path}: JSON of an unknown kind: if it has labels, {_AS_CSV}")


def _record(name: str, value: object) -> dict[str, object]:
    return {"file": name} | (value if isinstance(value, dict) else {"value": value})


def _are_names(value: object) -> bool:
    return isinstance(value, list) and all(isinstance(each, str) and IN_NAMES.search(each) for each in value)


def _of_csv(path: Path, pictures: PictureIndex) -> Sheet:
    return _of_rows(path, read_label_text(path, pictures), pictures)


def _of_rows(path: Path, text: str, pictures: PictureIndex) -> Sheet:
    """Read the rows that have at least two cells, without empty columns."""
    rows = []
    lines = []
    singles = {}
    used = set[int]()
    try:
        for line, row in numbered_rows(text):
            filled = list(compress(count(), row))
            if len(filled) > 1:
                used.update(filled)
                rows.append(row[: filled[-1] + 1])
                lines.append(line)
            else:
                singles[line] = row[filled[0]]
    except csv.Error as error:
        raise DataError(f"{path}: {error}") from error
    if not rows:
        return Sheet([], [], singles=singles)
    check_padding(path, len(used), list(map(len, rows)))
    kept = [number in used or number < _NUMBERED_COLUMNS for number in range(max(used) + 1)]
    if not all(kept):
        rows = [list(compress(row, kept)) for row in rows]
    header = _pop_header(rows, pictures)
    return Sheet(header, rows, lines=lines[len(lines) - len(rows) :], singles=singles)


def _pop_header(rows: list[list[str]], pictures: PictureIndex) -> list[str]:
    """Remove the header and return it. Of two, the upper one only groups the columns."""
    second = [cell for row in rows[1:2] for cell in row]
    has_picture_word = any(words_of(cell) & PICTURE_WORDS for cell in second)
    if has_picture_word and not any(map(IN_NAMES.search, second)) and not any(pictures.find([*rows[0], *second])):
        del rows[0]
    return rows.pop(0) if rows and _is_header(rows[0], pictures) else []


def _is_header(row: Sequence[str], pictures: PictureIndex) -> bool:
    """Return whether the row contains headings rather than file names."""
    words = [cell for cell in row if not IN_NAMES.search(cell)]
    if any(words_of(cell) & (PICTURE_WORDS | LABEL_WORDS) for cell in words):
        return True
    return len(words) == len(row) and not any(pictures.find(row))


def read_label_text(path: Path, pictures: PictureIndex) -> str:
    limit_bytes = min(MAX_BYTES, usable_memory_bytes() // _MEMORY_SHARE)
    try:
        if (size_bytes := path.stat().st_size) > limit_bytes:
            raise DataError(f"{path}: {size_bytes:,} bytes, expected at most {limit_bytes:,} on this machine")
        return text_of(path.read_bytes())
    except NotText as error:
        # The encoding may hide that the file names these pictures, and it must not be skipped as unrelated.
        may_name_them = not all(map(str.isascii, pictures.names)) and pictures.mention_in(path) is not Mention.NONE
        kind = UnusableLabels if may_name_them else DataError
        raise kind(f"{path}: {error} {IN_EXCEL}" if path.suffix.lower() == ".csv" else f"{path}: {error}") from error
    except OSError as error:
        raise UnusableLabels(f"{path}: {error.strerror}") from error
