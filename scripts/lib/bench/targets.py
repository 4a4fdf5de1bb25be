"""Compare the files for accelerators with the exact file, and build them with the real converters.

    scripts/bench/targets --data FOLDER...                   about a minute a folder
    scripts/bench/targets --data FOLDER... --json docs/results/bench/targets.json

Each FOLDER has `train` and `test` with a folder for each class. `bitfleet.learn` makes a model from `train`, and
figures are means over the folders' `test`. RKNN's file runs in its simulator, and OpenVINO's on this processor.
TensorRT's is built, but runs in ONNX Runtime, as do the floats for Hailo and Sony.
"""

from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
from converters import CONVERTERS, converted
from evidence import at_least, measured

import bitfleet
from bench.harness import finish, limited, options, progress, scratch
from bitfleet.export.pictures import MAX_PICTURES, load_pictures
from bitfleet.export.targets import answers, exact_answers, likeness
from bitfleet.protocol.targets import FEATURES, TARGETS, ExactFile, rewritten

QUICK_PICTURES: Final = 20
LEAST_AGREEMENT: Final = {"tensorrt": 98.5, "openvino": 99, "rknn": 95.5}
MOST_LOST_POINTS: Final = 1
KINDS: Final = {
    "accuracy": ("%", "of the test pictures are correct"),
    "agreement": ("%", "of the test pictures get the exact file's class"),
    "feature_error": ("%", "of the features' norm"),
    "int8": ("convolutions", "built with 8-bit integers"),
}


def main() -> None:
    parser = options(__doc__, quick=f"{QUICK_PICTURES} test pictures of each folder, no limits")
    parser.add_argument("--data", type=Path, nargs="+", required=True, metavar="FOLDER", help="the sets of pictures")
    arguments = parser.parse_args()
    found = defaultdict[str, list[float]](list)
    for folder in progress(arguments.data, "learning and converting"):
        for name, value in _figures(folder, QUICK_PICTURES if arguments.quick else MAX_PICTURES):
            found[name].append(value)
    figures = []
    limits = {}
    for target in CONVERTERS:
        limits[f"{target}.agreement"] = at_least(LEAST_AGREEMENT[target])
        limits[f"{target}.accuracy"] = at_least(fmean(found["exact.accuracy"]) - MOST_LOST_POINTS)
    for name, values in found.items():
        unit, note = KINDS[name.partition(".")[2]]
        note = f"{note}; by folder: {', '.join(f'{value:.1f}' for value in values)}"
        figures.append(measured(name, fmean(values), unit, limits.get(name), note, of=len(values)))
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _figures(folder: Path, most: int) -> Iterator[tuple[str, float]]:
    learned = bitfleet.learn(folder / "train")
    model = learned.export(scratch() / "model.onnx").read_bytes()
    names_K = np.array(learned.classes)
    test = load_pictures(folder / "test", ExactFile(model).network, most, names=())
    exact = exact_answers(model, test.pictures_NCHW)
    yield "exact.accuracy", 100 * fmean(names_K[exact[0].argmax(axis=1)] == test.names_N)
    for target in (*CONVERTERS, "hailo"):
        made = rewritten(model, TARGETS[target])
        found = None
        if target in CONVERTERS:
            int8, found = converted(target, made, test.pictures_NCHW)
            yield f"{target}.int8", int8
        found = found or answers(made, FEATURES, test.pictures_NCHW)
        agreement, feature_error = likeness(found, exact)
        yield f"{target}.agreement", 100 * agreement
        yield f"{target}.feature_error", 100 * feature_error
        yield f"{target}.accuracy", 100 * fmean(names_K[found[0].argmax(axis=1)] == test.names_N)
