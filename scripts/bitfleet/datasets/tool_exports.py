"""Reads the exports of labelling tools as rows of a label table: Label Studio, CVAT and Edge Impulse."""

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any, Final
from urllib.parse import unquote

from bitfleet.datasets.class_folders import EDGE_IMPULSE, HELD_OUT, TRAINING, part_of
from bitfleet.datasets.dataset import DataError, OtherContent, UnusableLabels
from bitfleet.datasets.sheet import BOXES, GUESSES, sheet_of

IMPORTED: Final = "_data_"
"""Label Studio's prefix for a field that came with the task. Its tables have it only if an answer has the same name."""
USUAL_QUESTION: Final = "choice"
"""The question's name in Label Studio's template for classification."""
_LEVEL: Final = " > "
_BOOKKEEPING: Final = frozenset(
    {"agreement", "annotation_id", "annotator", "created_at", "history", "id", "lead_time", "updated_at"}
)
"""The columns that Label Studio adds to every table."""
_HEAD_BYTES: Final = 4096
_HEAD: Final = re.compile(rb'\W*\[\s*\{.*"(annotations|annotation_id)"|.*<annotations>', re.DOTALL)
_UPLOADED: Final = re.compile(r"(?:^|/)upload/(?:\d+/)?[0-9a-f]{8}-(?=[^/]+$)")
_LOCAL_FILES: Final = "/data/local-files/?d="

_Row = tuple[str, str, str]
"""A picture, its class and its split."""


def is_export(path: Path) -> bool:
    """Whether a JSON or XML file starts like an export of Label Studio or CVAT."""
    try:
        if not path.is_file():  # opening a pipe would block
            return False
        with path.open("rb") as file:
            return _HEAD.match(file.read(_HEAD_BYTES).replace(b"\0", b"")) is not None
    except OSError:
        return False


def rows_of_export(path: Path, text: str) -> list[list[str]]:
    """Return a header, and a row for each picture and label. Raises DataError."""
    try:
        if path.name.lower().endswith(EDGE_IMPULSE):
            expected = "JSON with a list of files and labels, as Edge Impulse writes it"
            return _with_header(path, _of_edge_impulse(text))
        if path.suffix.lower() == ".xml":
            expected = "XML with images and their tags, as CVAT writes it"
            return _with_header(path, _of_cvat(text))
        expected = "JSON with a list of tasks, as Label Studio writes it"
        return _of_label_studio(path, json.loads(text))
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError, SyntaxError) as error:
        raise DataError(f"{path}: expected {expected}") from error


def _with_header(path: Path, found: Iterator[_Row]) -> list[list[str]]:
    rows = [[str(cell) for cell in row] for row in found]
    if not any(label for _, label, _ in rows):
        raise DataError(f"{path}: {BOXES}")
    return [["path", "label", "split"], *rows]


def _of_edge_impulse(text: str) -> Iterator[_Row]:
    for file in json.loads(text)["files"]:
        if not file.get("boundingBoxes"):
            yield file["path"], file["label"].get("label") or "", _split(file.get("category"))


def _of_cvat(text: str) -> Iterator[_Row]:
    if "<!DOCTYPE" in text:
        raise ValueError("entities could expand without limit")
    from xml.etree.ElementTree import fromstring  # noqa: PLC0415 (most agents never need it)

    root = fromstring(text)  # noqa: S314 (it has no entities)
    if root.tag != "annotations":
        raise ValueError("another kind of XML")
    for image in root.iter("image"):
        for tag in image.iter("tag"):
            yield image.attrib["name"], tag.attrib["label"], _split(image.get("subset"))


def _of_label_studio(path: Path, tasks: list[dict[str, Any]]) -> list[list[str]]:
    """Give both JSON exports the columns of the CSV export, so that one rule finds the answer in all three."""
    records = tasks
    if any("annotations" in task for task in tasks):
        records = [record for task in tasks for record in _annotations(task)]
    if not records and any(task.get("predictions") for task in tasks):
        raise OtherContent(f"{path}: {GUESSES}")
    if not records:
        raise DataError(f"{path}: none of its tasks has been annotated")
    sheet = sheet_of(path, [{"annotation_id": 1, "lead_time": None} | record for record in records])
    return [sheet.header, *sheet.rows]


def _annotations(task: dict[str, Any]) -> Iterator[dict[str, Any]]:
    imported = {IMPORTED + key: value for key, value in task["data"].items()}
    for annotation in task.get("annotations", ()):
        if annotation.get("was_cancelled") or annotation.get("skipped"):
            continue
        answers: dict[str, list[object]] = {}
        for result in annotation["result"] or ():
            if "value" in result:
                answers.setdefault(str(result.get("from_name") or USUAL_QUESTION), []).append(result["value"])
        yield imported | answers


def _split(name: str | None) -> str:
    return HELD_OUT[0] if part_of(name or "") in HELD_OUT else TRAINING[0]


def is_of_label_studio(headers: Sequence[str]) -> bool:
    return {"annotation_id", "lead_time"} <= set(map(_key, headers))


def is_bookkeeping(header: str) -> bool:
    return _key(header) in _BOOKKEEPING


def annotated_rows(header: Sequence[str], rows: list[list[str]]) -> list[list[str]]:
    """Drop the tasks of Label Studio that nobody has answered. All that they have was imported."""
    at = list(map(_key, header)).index("annotation_id")
    return [row for row in rows if any(row[at : at + 1])]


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
    return [label for answer in (found if isinstance(found, list) else [found]) for label in _chosen(path, answer)]


def _chosen(path: Path, answer: object) -> list[str]:
    match answer:
        case str() | int():
            return [str(answer)]
        case {"x": _} | {"points": _} | {"bbox": _} | list():
            raise UnusableLabels(f"{path}: {BOXES}")
        case {"choices": list(chosen)} | {"taxonomy": list(chosen)} | {"text": list(chosen)}:
            return [_LEVEL.join(map(str, each)) if isinstance(each, list) else str(each) for each in chosen]
    raise UnusableLabels(f"{path}: expected the name of a class, found {str(answer)[:60]}")


def labels_in(path: Path, cells: Sequence[str]) -> list[list[str]]:
    """Return the labels in each cell. A taxonomy's `mammal > fox` is `fox`, unless another branch has a fox too."""
    labels = [choices_in(path, cell) for cell in cells]
    if not any(cell.startswith(("{", "[")) for cell in cells):
        return labels
    branches = {name for cell, names in zip(cells, labels, strict=True) for name in names if _LEVEL not in cell}
    leaves = {name: name.rpartition(_LEVEL)[2] for name in branches}
    counts = Counter(leaves.values())
    short = {name: leaf for name, leaf in leaves.items() if counts[leaf] == 1}
    return [[short.get(name, name) for name in names] for names in labels]
