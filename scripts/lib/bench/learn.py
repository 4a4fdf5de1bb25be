"""Check that the time of `bitfleet learn` grows only with the number of pictures, and that its memory stays small.

    scripts/bench/learn --data FOLDER            3,000 and 30,000 pictures; about half an hour

FOLDER has class folders of photographs. Larger sets are made of random crops of them, so that no picture is a copy.
Times are the CPU time of the whole command, with a warm cache of networks and timings, and no test folder.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from itertools import chain, cycle, zip_longest
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
from evidence import Figure, at_most, measured
from PIL import Image

from bench.harness import finish, limited, options, scratch
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.simulation.local.photo_fleet import Photographs, found_in

FEW: Final = 60
"""Enough to fill the cache."""
MANY: Final = 3000
QUICK_MANY: Final = 100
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
    figures = _growth(photographs, count, arguments.pixels)
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime", "pillow"))


def _growth(photographs: Photographs, count: int, pixels: int) -> Iterator[Figure]:
    start = "--start", str(resized_network(scratch() / "network", pixels))
    _learned(write_crops(photographs, FEW, scratch() / "few"), *start)
    fewer = _learned(write_crops(photographs, count, scratch() / "fewer"), *start)
    more = _learned(write_crops(photographs, 10 * count, scratch() / "more"), *start)
    yield measured(f"{count}.cpu", fewer.cpu_s, "s", note=f"at {pixels} pixels", digits=0)
    yield measured(f"{10 * count}.cpu", more.cpu_s, "s", note=f"at {pixels} pixels", digits=0)
    yield measured("growth", more.cpu_s / fewer.cpu_s, "×", at_most(10), "for ten times the pictures", digits=1)
    yield measured("memory", more.peak_mb, "MB", at_most(450), f"for {10 * count:,} pictures", digits=0)


def write_crops(photographs: Photographs, count: int, folder: Path) -> Path:
    """Write this many crops into class folders, taking the classes in turn."""
    by_class = ([(name, file) for file in files] for name, files in photographs.items())
    in_turn = filter(None, chain.from_iterable(zip_longest(*by_class)))
    rng = np.random.default_rng(0)
    for number, (name, file) in zip(range(count), cycle(in_turn)):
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
