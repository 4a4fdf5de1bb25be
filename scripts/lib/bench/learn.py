"""Check that a second `bitfleet learn` adds little to the work on the pictures, and grows only with their number.

    scripts/bench/learn --data FOLDER            8, 300, 3,000 and 30,000 pictures; about half an hour

FOLDER has class folders of photographs. Larger sets are made of random crops of them, so that no picture is a copy.
Times are the CPU time of the whole command, with a warm cache of networks and timings, and no test folder.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import chain, cycle, islice, zip_longest
from pathlib import Path
from statistics import median
from typing import Final, NamedTuple

import numpy as np
from evidence import Figure, at_most, measured
from PIL import Image

from bench.harness import finish, limited, options, progress, scratch, timed
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.simulation.local.photo_fleet import Photographs, found_in

FEW: Final = 8
SOME: Final = 300
MANY: Final = 3000
QUICK_MANY: Final = 100
REPEATS: Final = 3
LEAST_CROP: Final = 0.6
"""Of a photograph's width and height."""


class Usage(NamedTuple):
    """What a process has used."""

    cpu_s: float
    peak_mb: float


def main() -> None:
    parser = options(__doc__, quick=f"{QUICK_MANY} and {10 * QUICK_MANY:,} pictures for the growth, no limits")
    parser.add_argument("--data", type=Path, required=True, metavar="FOLDER", help="class folders of photographs")
    parser.add_argument("--pixels", type=int, default=224, help="the input size for the growth; less is faster")
    arguments = parser.parse_args()
    photographs = found_in(arguments.data)
    count = QUICK_MANY if arguments.quick else MANY
    figures = chain(_overhead(photographs), _growth(photographs, count, arguments.pixels))
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "pillow"))


def _overhead(photographs: Photographs) -> Iterator[Figure]:
    few = _written(dict(islice(photographs.items(), 2)), FEW)
    yield measured("8.first.cpu", _learned(few).cpu_s, "s", note="with an empty cache", digits=1)
    seconds = [_learned(few).cpu_s for _ in range(REPEATS)]
    yield measured("8.cpu", median(seconds), "s", at_most(6.5), values=seconds, digits=1)
    some = _written(photographs, SOME)
    _learned(some)
    pairs = [(_learned(some).cpu_s, _plain_s(some)) for _ in range(REPEATS)]
    yield measured("300.cpu", median(whole_s for whole_s, _ in pairs), "s", of=REPEATS, digits=1)
    ratios = [whole_s / plain_s for whole_s, plain_s in pairs]
    yield measured(
        "300.ratio", median(ratios), "×", at_most(2.7), "of decoding and the network", values=ratios, digits=2
    )


def _growth(photographs: Photographs, count: int, pixels: int) -> Iterator[Figure]:
    start = "--start", str(resized_network(scratch() / "network", pixels))
    _learned(scratch() / str(SOME), *start)
    fewer = _learned(_written(photographs, count), *start)
    more = _learned(_written(photographs, 10 * count), *start)
    yield measured(f"{count}.cpu", fewer.cpu_s, "s", note=f"at {pixels} pixels", digits=0)
    yield measured(f"{10 * count}.cpu", more.cpu_s, "s", note=f"at {pixels} pixels", digits=0)
    yield measured("growth", more.cpu_s / fewer.cpu_s, "×", at_most(10), "for ten times the pictures", digits=1)
    yield measured("memory", more.peak_mb, "MB", at_most(450), f"for {10 * count:,} pictures", digits=0)


def _written(photographs: Photographs, count: int) -> Path:
    """Write this many crops into class folders, taking the classes in turn."""
    folder = scratch() / str(count)
    by_class = ([(name, file) for file in files] for name, files in photographs.items())
    in_turn = filter(None, chain.from_iterable(zip_longest(*by_class)))
    rng = np.random.default_rng(0)
    for number, (name, file) in zip(progress(range(count), f"writing {count:,} pictures"), cycle(in_turn)):
        with Image.open(file) as picture:
            left, top, right, bottom = rng.uniform(0, (1 - LEAST_CROP) / 2, 4) * (2 * picture.size)
            box = left, top, picture.width - right, picture.height - bottom
            (folder / name).mkdir(parents=True, exist_ok=True)
            picture.convert("RGB").resize(picture.size, box=box).save(folder / name / f"{number}.jpg", quality=90)
    return folder


def _learned(pictures: Path, *more: str) -> Usage:
    """The cache keeps its networks and timings, but no features."""
    shutil.rmtree(scratch() / "cache" / "learned", ignore_errors=True)
    command = [sys.executable, "-Pm", "bitfleet", "learn", str(pictures), "--out", str(scratch() / "model.onnx")]
    environment = os.environ | {"BITFLEET_CACHE": str(scratch() / "cache")}
    with subprocess.Popen([*command, *more], env=environment, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        sys.exit(f"learn failed on {pictures}")
    return Usage(usage.ru_utime + usage.ru_stime, usage.ru_maxrss * 1024 / 1e6)


def _plain_s(pictures: Path) -> float:
    """Return the CPU time to decode each picture and run the loaded network on it, once."""
    model = FeatureModel(scratch() / "model.onnx")
    shape = model.network.input_shape
    extractor = model.extractor
    files = sorted(pictures.glob("*/*"))
    return timed(lambda: [extractor.stored(read_picture(file, shape)[None]) for file in files])[1]
