"""What the fast reading of inferences does to the answers of models that have learned from exactly read pictures."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median
from typing import Final

import numpy as np
import numpy.typing as npt
from evidence import Bound, Figure, at_least, measured
from PIL import Image

import bitfleet
from bench.harness import console
from bitfleet.datasets.class_folders import pictures_of
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.models import from_bytes
from bitfleet.protocol.classifier.confidence import UNKNOWN

MODELS: Final = {"W4A4@96": ("W4A4@96", False), "W4A4@96 fine-tuned": ("W4A4@96", True), "W8A8@224": ("W8A8", False)}
"""Each model's rung, and whether it is fine-tuned."""
WAYS: Final = ("file", "frame")
LEAST_CHANGE: Final = at_least(-0.5)
Z_95: Final = 1.96

Labels = npt.NDArray[np.str_]


@dataclass(frozen=True)
class Answers:
    """The true classes of a set's pictures, and a model's answers by the way of reading: `exact`, or one of `WAYS`."""

    name: str
    labels_N: Labels
    by_way: dict[str, Labels]
    note: str

    def correct_N(self, way: str) -> npt.NDArray[np.int64]:
        return (self.by_way[way] == self.labels_N).astype(np.int64)

    def unknown_N(self, way: str) -> npt.NDArray[np.int64]:
        return (self.by_way[way] == UNKNOWN).astype(np.int64)


def accuracy_figures(folders: Sequence[Path], kept: Path) -> Iterator[Figure]:
    """The models are stored in the folder `kept`, and taken from there if they exist."""
    for name, (rung, is_tuned) in MODELS.items():
        sets = []
        for folder in folders:
            console.print(f"{name}: {folder.name}")
            file = kept / f"{folder.name} {name}.onnx"
            if not file.exists():
                model = bitfleet.learn(folder / "train", rung=rung, train=is_tuned, flips="none")
                file.with_suffix(".txt").write_text(" ".join(training.summary for training in model.trainings))
                model.export(file)
            sets.append(_answers(folder, file))
        yield from _compared(name, sets)
    yield from map(_longer_side, folders)


def _test_files(folder: Path) -> list[Path]:
    return [file for part in ("val", "test") if (folder / part).is_dir() for file in pictures_of(folder / part)]


def _longer_side(folder: Path) -> Figure:
    sides = []
    for file in _test_files(folder):
        with Image.open(file) as picture:
            sides.append(max(picture.size))
    return measured(f"{folder.name}.side", median(sides), "pixels", note="the longer side", values=sides)


def _answers(folder: Path, model_file: Path) -> Answers:
    model = bitfleet.load(model_file)
    shape = from_bytes(model_file.read_bytes(), batch=1, threads=1).slot.network.input_shape
    files = [file for file in _test_files(folder) if file.parent.name in model.classes]
    rows = []
    for file in files:
        with Image.open(file) as picture:
            answers = model.classify([read_picture(file, shape).transpose(1, 2, 0), file, np.asarray(picture)])
        rows.append([answer.label for answer in answers])
    by_way = dict(zip(("exact", *WAYS), np.array(rows).T, strict=True))
    labels_N = np.array([file.parent.name for file in files])
    return Answers(folder.name, labels_N, by_way, model_file.with_suffix(".txt").read_text())


def _compared(model: str, sets: Sequence[Answers]) -> Iterator[Figure]:
    for way in ("exact", *WAYS):
        for each in sets:
            percent = 100 * each.correct_N(way).mean()
            yield measured(f"{model}.{each.name}.{way}", percent, "%", note=each.note, of=len(each.labels_N), digits=2)
        yield _mean(f"{model}.{way}.accuracy", [each.correct_N(way) for each in sets], "%")
        yield _mean(f"{model}.{way}.unknown", [each.unknown_N(way) for each in sets], "%")
    for way in WAYS:
        gains = [each.correct_N(way) - each.correct_N("exact") for each in sets]
        more_unknown = [each.unknown_N(way) - each.unknown_N("exact") for each in sets]
        changed = [each.by_way[way] != each.by_way["exact"] for each in sets]
        yield _mean(f"{model}.{way}.accuracy_change", gains, "points", LEAST_CHANGE)
        yield _mean(f"{model}.{way}.unknown_change", more_unknown, "points")
        yield _mean(f"{model}.{way}.other_answer", changed, "%")


def _mean(name: str, sets: Sequence[npt.NDArray[np.int64]], unit: str, bound: Bound | None = None) -> Figure:
    """Average the sets' means, in percent. The spread is the 95 % interval, if the pictures are independent."""
    mean = 100 * float(np.mean([values_N.mean() for values_N in sets]))
    error = 100 * float(np.sqrt(sum(values_N.var(ddof=1) / len(values_N) for values_N in sets))) / len(sets)
    figure = measured(name, mean, unit, bound, "with the 95 % interval", of=sum(map(len, sets)), digits=2)
    return replace(figure, spread=[round(mean - Z_95 * error, 2), round(mean + Z_95 * error, 2)])
