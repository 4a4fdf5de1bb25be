"""Reads the exports of labelling tools as tables: Label Studio, CVAT, Edge Impulse, and the formats of camera traps."""

import json
import re
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from bitfleet.common.number_formats import plural
from bitfleet.datasets.class_folders import EDGE_IMPULSE, HELD_OUT, TRAINING, part_of
from bitfleet.datasets.dataset import DataError, OtherContent, UnusableLabels
from bitfleet.datasets.sheet import BOXES, GUESSES, Sheet, cell_of, sheet_of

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


def _choices_in(path: Path, cell: str) -> list[str]:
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
    labels = [_choices_in(path, cell) for cell in cells]
    if not any(cell.startswith(("{", "[")) for cell in cells):
        return labels
    branches = {name for cell, names in zip(cells, labels, strict=True) for name in names if _LEVEL not in cell}
    leaves = {name: name.rpartition(_LEVEL)[2] for name in branches}
    counts = Counter(leaves.values())
    short = {name: leaf for name, leaf in leaves.items() if counts[leaf] == 1}
    return [[short.get(name, name) for name in names] for names in labels]


# --- Camera traps ---
# - Timelapse: `CsvReaderWriter.ExportToCsv` in https://github.com/saulgreenberg/Timelapse
# - COCO Camera Traps: `megadetector/data_management/README.md` in https://github.com/agentmorris/MegaDetector
# - Camtrap DP 1.0: the table schemas in https://github.com/tdwg/camtrap-dp

CAMTRAP_OBSERVATIONS: Final = "observations.csv"
CAMTRAP_MEDIA: Final = "media.csv"
_TIMELAPSE_OWN: Final = frozenset({"deleteflag", "file", "folder", "imagequality", "relativepath", "rootfolder"})
_MISSING: Final = frozenset({"", "NA", "NaN", "nan"})
_NO_CLASS: Final = frozenset({"unclassified", "unknown"})


class _Event(NamedTuple):
    start: datetime
    end: datetime
    label: str


def is_of_timelapse(sheet: Sheet) -> bool:
    return {"file", "relativepath"} <= set(_field_names(sheet.header))


def of_timelapse(sheet: Sheet) -> Sheet:
    """Join the folder and the file. The other columns are the fields of the user's template."""
    keys = _field_names(sheet.header)
    fields = {key: name for key, name in zip(keys, sheet.header, strict=True) if key not in _TIMELAPSE_OWN}
    rows = []
    for record in _records(sheet):
        name = record["file"]
        if not record["relativepath"].endswith(name):
            name = f"{record['relativepath']}/{name}"
        elif name:
            name = record["relativepath"]
        rows.append([name, *(record[key] for key in fields)])
    return Sheet(["file", *fields.values()], rows, is_of_sites=True)


def of_coco(path: Path, document: dict[str, Any]) -> Sheet:
    """Read the categories of whole pictures. Camera traps may have boxes too; a set for detection has only boxes."""
    try:
        files = {str(image["id"]): image["file_name"] for image in document["images"]}
        names = {str(category["id"]): category["name"] for category in document["categories"]}
        labels = [each for each in document["annotations"] if each.get("score", 1) in {1, None}]
        rows = [[cell_of(files[str(each["image_id"])]), cell_of(names[str(each["category_id"])])] for each in labels]
    except KeyError as error:
        raise DataError(f"{path}: expected COCO's images, categories and annotations, but {error} is missing") from None
    except (TypeError, AttributeError) as error:
        raise DataError(f"{path}: expected COCO's images, categories and annotations as lists of objects") from error
    if len(labels) < len(document["annotations"]):
        raise OtherContent(f"{path}: {GUESSES}")
    has_sites = any("location" in image or "seq_id" in image for image in document["images"])
    if labels and not has_sites and all(each.get("bbox") or each.get("segmentation") for each in labels):
        raise DataError(f"{path}: {BOXES}")
    return Sheet(["file", "label"], rows, is_of_sites=True)


def is_of_camtrap_dp(sheet: Sheet) -> bool:
    keys = set(_field_names(sheet.header))
    return {"deploymentid", "mediaid"} <= keys and not keys.isdisjoint({"filepath", "observationtype"})


def of_camtrap_dp(path: Path, observations: Sheet, media: Sheet) -> Sheet:
    """Label each picture by its own observations, or else by those of the event in which it was taken."""
    human = [each for each in _records(observations) if each["classificationmethod"].lower() != "machine"]
    guesses = len(observations.rows) - len(human)
    if guesses and not any(map(_observed, human)):
        raise OtherContent(f"{path}: {GUESSES}")
    try:
        rows = list(_observed_media(human, list(_records(media))))
    except (ValueError, TypeError) as error:
        raise UnusableLabels(
            f"{path}: expected times like 2026-05-30T04:57:37Z here and in {CAMTRAP_MEDIA}: {error}"
        ) from None
    if not any(name for name, _ in rows):
        raise UnusableLabels(f"{path.with_name(CAMTRAP_MEDIA)}: expected a row with a filePath for each picture")
    remarks = [f"{path}: left out {plural(guesses, 'observation')} by a machine"] if guesses else []
    return Sheet(["file", "label"], rows, is_of_sites=True, remarks=remarks)


def _observed_media(observations: Sequence[dict[str, str]], media: Sequence[dict[str, str]]) -> Iterator[list[str]]:
    own = defaultdict[str, list[str]](list)
    events = defaultdict[str, list[_Event]](list)
    for each in observations:
        if each["mediaid"]:
            own[each["mediaid"]].append(_observed(each))
        elif _observed(each):
            start = datetime.fromisoformat(each["eventstart"])
            end = datetime.fromisoformat(each["eventend"])
            events[each["deploymentid"]].append(_Event(start, end, _observed(each)))
    uses = Counter(each["filename"] for each in media)
    by_event = _labels_by_event(events, [each for each in media if not own[each["mediaid"]]])
    for each in media:
        for label in dict.fromkeys(own[each["mediaid"]] or by_event[each["mediaid"]] or [""]):
            yield [_local_name(each, uses), label]


def _labels_by_event(events: dict[str, list[_Event]], media: Sequence[dict[str, str]]) -> dict[str, list[str]]:
    taken = defaultdict[str, list[tuple[datetime, str]]](list)
    for each in media:
        if each["deploymentid"] in events:
            taken[each["deploymentid"]].append((datetime.fromisoformat(each["timestamp"]), each["mediaid"]))
    labels = defaultdict[str, list[str]](list)
    for deployment, pictures in taken.items():
        pictures.sort()
        times = [time for time, _ in pictures]
        for event in events[deployment]:
            for _, medium in pictures[bisect_left(times, event.start) : bisect_right(times, event.end)]:
                labels[medium].append(event.label)
    return labels


def _local_name(medium: dict[str, str], uses: Counter[str]) -> str:
    name = medium["filename"]
    if "://" not in medium["filepath"] or not name:
        return medium["filepath"]
    return name if uses[name] == 1 else f"{medium['deploymentid']}/{name}"


def _observed(observation: dict[str, str]) -> str:
    kind = observation["observationtype"].lower()
    if kind in _NO_CLASS:
        return ""
    if kind in {"blank", "human", "vehicle"}:
        return kind
    return observation["scientificname"] or kind


def _field_names(header: Sequence[str]) -> list[str]:
    return [re.sub(r"[\s_-]", "", name.lower()) for name in header]


def _records(sheet: Sheet) -> Iterator[dict[str, str]]:
    keys = _field_names(sheet.header)
    for row in sheet.rows:
        yield defaultdict(str, {key: cell for key, cell in zip(keys, row, strict=False) if cell not in _MISSING})
