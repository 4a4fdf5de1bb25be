"""Reads the exports of labelling tools as rows of a label table: Label Studio, CVAT and Edge Impulse."""

import json
import re
import xml.etree.ElementTree as ET
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from edge.data.class_folders import EDGE_IMPULSE, HELD_OUT, PICTURES, TRAINING, part_of
from edge.data.dataset import DataError

_BOOKKEEPING: Final = frozenset(
    {"agreement", "annotation_id", "annotator", "created_at", "id", "lead_time", "updated_at"}
)
"""The columns that Label Studio adds to every table."""
_HEAD_BYTES: Final = 4096
_HEAD: Final = re.compile(rb'\W*\[\s*\{.*"(annotations|annotation_id)"|.*<annotations>', re.DOTALL)
_UPLOADED: Final = re.compile(r"(?:^|/)upload/(?:\d+/)?[0-9a-f]{8}-(?=[^/]+$)")
_LOCAL_FILES: Final = "/data/local-files/?d="
_BOXES: Final = "expected one label for each picture; bounding boxes cannot be used"

_Row = tuple[str, str, str]
"""A picture, its class and its split."""


def is_export(path: Path) -> bool:
    """Whether a JSON or XML file starts like an export of Label Studio or CVAT."""
    try:
        if not path.is_file():  # opening a pipe would block
            return False
        with path.open("rb") as file:
            return _HEAD.match(file.read(_HEAD_BYTES)) is not None
    except OSError:
        return False


def rows_of_export(path: Path, text: str) -> list[list[str]]:
    """Return a header, and a row for each picture and label. Raises DataError."""
    if path.name.lower().endswith(EDGE_IMPULSE):
        reader = _of_edge_impulse
        expected = "JSON with a list of files and labels, as Edge Impulse writes it"
    elif path.suffix.lower() == ".xml":
        reader = _of_cvat
        expected = "XML with images and their tags, as CVAT writes it"
    else:
        reader = _of_label_studio
        expected = "JSON with a list of tasks, as Label Studio writes it"
    try:
        rows = [[str(cell) for cell in row] for row in reader(text)]
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, ET.ParseError) as error:
        raise DataError(f"{path}: expected {expected}") from error
    if not any(label for _, label, _ in rows):
        raise DataError(f"{path}: {_BOXES}")
    return [["path", "label", "split"], *rows]


def _of_edge_impulse(text: str) -> Iterator[_Row]:
    for file in json.loads(text)["files"]:
        if not file.get("boundingBoxes"):
            yield file["path"], file["label"].get("label") or "", _split(file.get("category"))


def _of_cvat(text: str) -> Iterator[_Row]:
    if "<!DOCTYPE" in text:
        raise ValueError("entities could expand without limit")
    for image in ET.fromstring(text).iter("image"):  # noqa: S314 (it has no entities)
        for tag in image.iter("tag"):
            yield image.attrib["name"], tag.attrib["label"], _split(image.get("subset"))


def _of_label_studio(text: str) -> Iterator[_Row]:
    """Read the full export, or the short one, which has the columns of the table."""
    for task in json.loads(text):
        values = task.get("data", task).values()
        name, *_ = (each for each in values if isinstance(each, str) and uploaded_name(each).lower().endswith(PICTURES))
        for label in _annotated(task) if "annotations" in task else _chosen(task, name):
            yield name, label, TRAINING[0]


def _annotated(task: dict[str, Any]) -> Iterator[str]:
    for annotation in task["annotations"]:
        if not annotation.get("was_cancelled"):
            for result in annotation["result"]:
                yield from result.get("value", {}).get("choices", ())


def _chosen(task: dict[str, Any], name: str) -> Iterator[str]:
    answers = {key: value for key, value in task.items() if key not in _BOOKKEEPING and value != name}
    for value in [answers["choice"]] if "choice" in answers else answers.values():
        if isinstance(value, dict):
            yield from value.get("choices", ())
        elif isinstance(value, str):
            yield value


def _split(name: str | None) -> str:
    return HELD_OUT[0] if part_of(name or "") in HELD_OUT else TRAINING[0]


def is_of_label_studio(headers: Sequence[str]) -> bool:
    return {"annotation_id", "lead_time"} <= set(map(_key, headers))


def is_bookkeeping(header: str) -> bool:
    return _key(header) in _BOOKKEEPING


def _key(header: str) -> str:
    return header.lower().replace(" ", "_")


def uploaded_name(cell: str) -> str:
    """Return the name that a file had before it got an address, such as `/data/upload/3/9e3779b1-my%20cat.jpg`."""
    if _LOCAL_FILES in cell:
        return unquote(cell.partition(_LOCAL_FILES)[2])
    if "://" in cell:
        cell = unquote(cell.partition("://")[2].partition("?")[0])
    if found := _UPLOADED.search(cell):
        return unquote(cell[found.end() :])
    return cell


def choices_in(path: Path, cell: str) -> list[str]:
    """Return the labels in a cell, which may be a list in JSON. Raises DataError for bounding boxes."""
    if not cell.startswith(("{", "[")):
        return [cell]
    try:
        found = json.loads(cell.replace("'", '"') if cell.startswith("['") else cell)  # as Python prints a list
    except (ValueError, RecursionError):
        return [cell]
    labels = found.get("choices") if isinstance(found, dict) else found
    if not isinstance(labels, list) or not all(isinstance(label, str | int) for label in labels):
        raise DataError(f"{path}: {_BOXES}")
    return list(map(str, labels))
