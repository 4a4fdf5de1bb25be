"""Check that heat maps point at the places that a model's score depends on.

    scripts/bench/heat FOLDER…                     about two minutes for each folder
    scripts/bench/heat FOLDER… --json docs/results/bench/heat.json

Each FOLDER has `train` and `test`. Each network learns from `train`, without flips. In test pictures, a square of a
quarter of the width is then painted in the picture's mean colour: once on the hottest place, and once at random.
"""

from collections.abc import Iterator
from pathlib import Path
from statistics import mean
from typing import Final

import numpy as np
from evidence import Figure, at_least, at_most, measured
from numpy.lib.stride_tricks import sliding_window_view
from PIL import Image

import bitfleet
from bench.harness import finish, limited, options, scratch
from bitfleet.datasets.class_folders import pictures_of
from bitfleet.datasets.picture_file import read_picture
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.networks import PRETRAINED

SQUARES_ACROSS: Final = 4
MAX_ERROR: Final = at_most(0.001)
MIN_LEAD: Final = at_least(0)


def main() -> None:
    parser = options(__doc__, quick="five pictures, no limits")
    parser.add_argument("sets", type=Path, nargs="+", metavar="FOLDER", help="photographs, in train and test")
    parser.add_argument("--pictures", type=int, default=40, metavar="N", help="test pictures of each set (40)")
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="keep the models here, to resume a run")
    arguments = parser.parse_args()
    kept = arguments.keep or scratch()
    kept.mkdir(parents=True, exist_ok=True)
    figures = list[Figure]()
    for folder in arguments.sets:
        files = list(pictures_of(folder / "test"))
        order = np.random.default_rng(0).permutation(len(files))[: 5 if arguments.quick else arguments.pictures]
        for network in PRETRAINED:
            file = kept / f"{folder.name}-{network}.onnx"
            if not file.exists():
                bitfleet.learn(folder / "train", network=network, rung="W8A8", flips="none").export(file)
            figures += _figures(f"{folder.name}.{network}", bitfleet.load(file), [files[at] for at in order])
    finish(arguments, limited(figures, arguments), ("numpy", "onnxruntime"))


def _figures(name: str, model: bitfleet.Model, files: list[Path]) -> Iterator[Figure]:
    random = np.random.default_rng(0)
    side = model.pixels // SQUARES_ACROSS
    errors = []
    hottest = list[float]()
    anywhere = list[float]()
    for file in files:
        picture_HWC = read_picture(file, (3, model.pixels, model.pixels)).transpose(1, 2, 0)
        heat = model.heat_map(picture_HWC)
        errors.append(abs(heat.cells.sum() + heat.bias - heat.score))
        for drops, (top, left) in (
            (hottest, _hottest_corner(heat, model.pixels, side)),
            (anywhere, random.integers(0, model.pixels - side + 1, 2)),
        ):
            drops.append(heat.score - model.heat_map(_covered(picture_HWC, top, left, side), heat.label).score)
    count = len(files)
    yield measured(f"{name}.error", max(errors), "", MAX_ERROR, "of the sum of cells and bias", of=count, digits=7)
    yield measured(f"{name}.hottest", mean(hottest), "", note="drop of the logit", of=count, digits=2)
    yield measured(f"{name}.random", mean(anywhere), "", note="drop of the logit", of=count, digits=2)
    note = f"standard error {np.std(np.subtract(hottest, anywhere)) / count**0.5:.2f}"
    yield measured(f"{name}.lead", mean(hottest) - mean(anywhere), "", MIN_LEAD, note, of=count, digits=2)


def _hottest_corner(heat: bitfleet.HeatMap, pixels: int, side: int) -> tuple[int, int]:
    smooth = np.asarray(
        Image.fromarray(heat.cells.astype(np.float32)).resize((pixels, pixels), Image.Resampling.BICUBIC)
    )
    by_rows = sliding_window_view(smooth, side, axis=0).sum(axis=-1)
    sums = sliding_window_view(by_rows, side, axis=1).sum(axis=-1)
    return divmod(int(sums.argmax()), len(sums))


def _covered(picture_HWC: UInt8, top: int, left: int, side: int) -> UInt8:
    covered_HWC = picture_HWC.copy()
    covered_HWC[top : top + side, left : left + side] = picture_HWC.mean(axis=(0, 1))
    return covered_HWC
