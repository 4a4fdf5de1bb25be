"""Writes the labels of pictures in the formats of several tools.

The sources for camera traps are listed in `datasets.tool_exports`. Label Studio's formats follow the converter of
label-studio-sdk 2.1.6, Hugging Face's the folder builder of datasets 5.2, and the guesses megadetector 10.
"""

import csv
import io
import json
from collections.abc import Callable
from zipfile import ZIP_DEFLATED, ZipFile

Labels = dict[str, str]
Files = dict[str, str | bytes]


def table(records: list[dict], delimiter: str = ",") -> str:
    text = io.StringIO()
    writer = csv.DictWriter(text, list({key: 0 for record in records for key in record}), delimiter=delimiter)
    writer.writeheader()
    writer.writerows(records)
    return text.getvalue()


def pairs(labels: Labels, file: str = "file_name", label: str = "label", **more: object) -> list[dict]:
    return [{file: name, label: value, **more} for name, value in labels.items()]


def timelapse(labels: Labels, field: str = "Species") -> Files:
    records = []
    for name, label in labels.items():
        folder, _, file = name.rpartition("/")
        place = {"RootFolder": "survey", "File": file, "RelativePath": folder.replace("/", "\\")}
        records.append(place | {"DateTime": " 2026-04-01 05:30:00", "DeleteFlag": "false", field: label})
    return {"TimelapseData.csv": table(records).encode("utf-8-sig")}


def coco(labels: Labels, **more: object) -> Files:
    ids = {name: number for number, name in enumerate(sorted(set(labels.values())), 1)}
    document = {
        "info": {"version": "1", "description": "survey"},
        "images": [{"id": name, "file_name": name} for name in labels],
        "categories": [{"id": number, "name": name} for name, number in ids.items()],
        "annotations": [{"id": name, "image_id": name, "category_id": ids[labels[name]], **more} for name in labels],
    }
    return {"survey.json": json.dumps(document)}


def camtrap_dp(labels: Labels, method: str = "human") -> Files:
    """Every other observation is of an event, whose times are in another zone."""
    media = []
    observations = []
    for number, (name, label) in enumerate(labels.items()):
        ids = {"mediaID": f"m{number}", "deploymentID": "d"}
        media.append(ids | {"timestamp": f"2026-05-30T04:{number:02}:05+02:00", "filePath": name})
        level = {"observationLevel": "media"} if number % 2 else {"observationLevel": "event", "mediaID": ""}
        times = {"eventStart": f"2026-05-30T02:{number:02}:00Z", "eventEnd": f"2026-05-30T02:{number:02}:09Z"}
        seen = {"observationType": "animal", "scientificName": label, "classificationMethod": method}
        observations.append({"observationID": f"o{number}"} | ids | level | times | seen)
    return {"observations.csv": table(observations), "media.csv": table(media)}


def label_studio(labels: Labels, question: str = "choice", kind: str = "choices") -> Files:
    """All three exports of a project with an imported guess and a second question."""
    tasks = []
    records = []
    for number, (name, label) in enumerate(labels.items(), 1):
        data = {"image": f"/data/local-files/?d={name}", "label": "guess"}
        value = {kind: [label] if kind == "choices" else [["mammal", label]]}
        results = [{"from_name": question, "value": value}, {"from_name": "quality", "value": {"choices": ["blurry"]}}]
        tasks.append({"id": number, "annotations": [{"id": number, "result": results}], "data": data})
        answers = {question: label if kind == "choices" else [value], "quality": "blurry"}
        records.append(data | {"id": number} | answers | {"annotator": 1, "annotation_id": number, "lead_time": 2.5})
    cells = [each | {question: json.dumps(each[question])} for each in records] if kind != "choices" else records
    return {"full.json": json.dumps(tasks), "min.json": json.dumps(records), "project.csv": table(cells)}


def megadetector(labels: Labels) -> Files:
    images = [{"file": name, "detections": [{"category": "1", "conf": 0.9, "bbox": [0, 0, 1, 1]}]} for name in labels]
    return {"md.json": json.dumps({"images": images, "detection_categories": {"1": "animal"}})}


def workbook(labels: Labels) -> Files:
    """Only the part of a workbook that has its texts."""
    data = io.BytesIO()
    with ZipFile(data, "w", ZIP_DEFLATED) as file:
        file.writestr("xl/sharedStrings.xml", "".join(f"<si><t>{name}</t></si>" for name in labels))
    return {"survey.xlsx": data.getvalue()}


OF_SITES: dict[str, Callable[[Labels], Files]] = {
    "Timelapse": timelapse,
    "COCO Camera Traps": coco,
    "Camtrap DP": camtrap_dp,
    "Hugging Face, CSV": lambda labels: {"metadata.csv": table(pairs(labels))},
    "Hugging Face, JSON Lines": lambda labels: {"metadata.jsonl": "\n".join(map(json.dumps, pairs(labels)))},
}
"""Formats that are used whatever the folders are."""
SUPPORTED = OF_SITES | {
    "table": lambda labels: {"labels.csv": table(pairs(labels))},
    "German table": lambda labels: {"Tiere.csv": table(pairs(labels, "Datei", "Art"), ";").encode("utf-16")},
    "German Timelapse": lambda labels: timelapse(labels, "Art"),
    "guesses beside labels": lambda labels: {"a.csv": table(pairs(labels, predicted_label="guess", score=0.5))},
    "JSON records": lambda labels: {"a.json": json.dumps(pairs(labels))},
    "JSON by picture": lambda labels: {"a.json": json.dumps(labels)},
    "JSON by class": lambda labels: {
        "a.json": json.dumps({label: [name for name in labels if labels[name] == label] for label in labels.values()})
    },
    "Label Studio, JSON": lambda labels: {"p.json": label_studio(labels)["full.json"]},
    "Label Studio, CSV": lambda labels: {"p.csv": label_studio(labels)["project.csv"]},
}
GUESSES: dict[str, Callable[[Labels], Files]] = {
    "MegaDetector": megadetector,
    "SpeciesNet": lambda labels: {"s.json": json.dumps({"predictions": pairs(labels, "filepath", "prediction")})},
    "COCO with scores": lambda labels: coco(labels, score=0.9),
    "Camtrap DP by a machine": lambda labels: camtrap_dp(labels, "machine"),
    "table with confidences": lambda labels: {"results.csv": table(pairs(labels, confidence=0.9))},
}
UNUSABLE: dict[str, Callable[[Labels], Files]] = {
    "boxes": lambda labels: coco(labels, bbox=[0, 0, 1, 1]),
    "two columns": lambda labels: {"a.csv": table(pairs(labels, "file", "species", kind="wild"))},
    "empty column": lambda labels: {"a.csv": table(pairs(labels, "file", "site", species=""))},
    "several labels": lambda labels: {"a.csv": table([{"file": name, "hat": 1, "vest": 1} for name in labels])},
    "unknown JSON": lambda labels: {"a.json": json.dumps({"set": {"items": list(labels.items())}})},
    "unknown XML": lambda labels: {"a.xml": "".join(["<a>", *(f'<p f="{name}"/>' for name in labels), "</a>"])},
    "text": lambda labels: {"labels.txt": "\n".join(map(" is ".join, labels.items()))},
    "workbook": workbook,
    "Parquet": lambda _: {"metadata.parquet": b"PAR1"},
}
