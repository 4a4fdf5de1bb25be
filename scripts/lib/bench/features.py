"""Check that grouping pictures and filling the feature cache take the same time per picture, however many there are.

    scripts/bench/features                   10,000 and 100,000 pictures; a few minutes

The pictures and the network are tiny, so that decoding and inference do not hide the bookkeeping.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Final

import numpy as np
from bitfleet.machine.evidence import Figure, at_most, measured

from bench.harness import finish, in_new_process, limited, options, resident_peak_mb, scratch, timed
from edge.classifier.copies import checked_for_copies
from edge.classifier.feature_cache import features_of
from edge.classifier.feature_model import FeatureModel
from edge.data.load import open_source
from export.check import export_model
from protocol import networks
from protocol.model.initial import initial_tensors
from protocol.model.precision import Precision

NETWORK: Final = networks.parse("cnn4:width=0.25,input=1x8x8,classes=10")
PICTURES: Final = 100_000
QUICK_PICTURES: Final = 2000
MAX_GROWTH: Final = at_most(1.5)
CAMERAS: Final = 4


def main() -> None:
    arguments = options(__doc__, quick=f"{QUICK_PICTURES:,} pictures, no limits").parse_args()
    most = QUICK_PICTURES if arguments.quick else PICTURES
    finish(arguments, limited(_figures(most), arguments), ("numpy", "onnxruntime", "pillow"))


def _figures(most: int) -> Iterator[Figure]:
    precision = Precision.parse("W8A8")
    tensors = initial_tensors(NETWORK, precision, 1)
    blank_NCHW = np.zeros((1, *NETWORK.input_shape), np.uint8)
    model = scratch() / "model.onnx"
    model.write_bytes(export_model(NETWORK, precision, tensors, pictures_NCHW=blank_NCHW, metadata={}).model)
    few_s, _ = in_new_process(_steps_s, _written(most // 10), model)
    many_s, peak_mb = in_new_process(_steps_s, _written(most), model)
    for step, took_s in many_s.items():
        yield measured(f"{step}.cpu", took_s, "s", note=f"for {most:,} pictures", digits=1)
        growth = took_s / few_s[step] / 10
        yield measured(f"{step}.growth", growth, "×", MAX_GROWTH, "time per picture, against a tenth as many", digits=2)
    yield measured("memory", peak_mb, "MB", note="the peak of the whole process", digits=0)


def _written(count: int) -> Path:
    folder = scratch() / str(count) / "pictures"
    rng = np.random.default_rng(0)
    for number in range(count):
        camera = number // NETWORK.classes % CAMERAS
        path = folder / str(number % NETWORK.classes) / f"cam{camera}_{number}.pgm"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(b"P5 8 8 255 " + rng.bytes(64))
    return folder


def _steps_s(folder: Path, model: Path) -> tuple[dict[str, float], float]:
    """Return the CPU time of each step, and the peak memory in MB."""
    took_s = {}
    found, took_s["listing"] = timed(open_source, folder)
    found, took_s["grouping"] = timed(found.grouped, folder.parent)
    features, took_s["cache"] = timed(features_of, found, FeatureModel(model), folder.parent)
    _, took_s["copies"] = timed(checked_for_copies, features, 0)
    return took_s, resident_peak_mb()
