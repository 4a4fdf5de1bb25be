"""Reads the labels of camera traps.

- Timelapse: `CsvReaderWriter.ExportToCsv` in https://github.com/saulgreenberg/Timelapse
- COCO Camera Traps: `megadetector/data_management/README.md` in https://github.com/agentmorris/MegaDetector
- Camtrap DP 1.0: the table schemas in https://github.com/tdwg/camtrap-dp
"""

import re
from bisect import bisect_left, bisect_right
from collections import Counter, defaultdict
from collections.abc import Iterator, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any, Final, NamedTuple

from bitfleet.common.number_formats import plural
from bitfleet.datasets.dataset import DataError, OtherContent, UnusableLabels
from bitfleet.datasets.sheet import BOXES, GUESSES, Sheet, cell_of

OBSERVATIONS: Final = "observations.csv"
MEDIA: Final = "media.csv"
_TIMELAPSE_OWN: Final = frozenset({"deleteflag", "file", "folder", "imagequality", "relativepath", "rootfolder"})
_MISSING: Final = frozenset({"", "NA", "NaN", "nan"})
_NO_CLASS: Final = frozenset({"unclassified", "unknown"})


class _Event(NamedTuple):
    start: datetime
    end: datetime
    label: str


def is_of_timelapse(sheet: Sheet) -> bool:
    return {"file", "relativepath"} <= set(_keys(sheet.header))


def of_timelapse(sheet: Sheet) -> Sheet:
    """Join the folder and the file. The other columns are the fields of the user's template."""
    keys = _keys(sheet.header)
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
    keys = set(_keys(sheet.header))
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
        raise UnusableLabels(f"{path}: expected times like 2026-05-30T04:57:37Z here and in {MEDIA}: {error}") from None
    if not any(name for name, _ in rows):
        raise UnusableLabels(f"{path.with_name(MEDIA)}: expected a row with a filePath for each picture")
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


def _keys(header: Sequence[str]) -> list[str]:
    return [re.sub(r"[\s_-]", "", name.lower()) for name in header]


def _records(sheet: Sheet) -> Iterator[dict[str, str]]:
    keys = _keys(sheet.header)
    for row in sheet.rows:
        yield defaultdict(str, {key: cell for key, cell in zip(keys, row, strict=False) if cell not in _MISSING})
