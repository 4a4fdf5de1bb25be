"""The inputs of `--quick`, which only shows that everything works: a few digits, and a narrow network at random."""

from pathlib import Path
from typing import Final

import numpy as np
from PIL import Image

from bitfleet.export.weights import Weights, weights_file
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.networks import cnn4
from bitfleet.simulation.samples import handwritten

SHAPE: Final = (3, 16, 16)
JOB: Final = {"epochs": 1, "turns": "none"}
DIGITS: Final = (3, 8, 9)
PER_CLASS: Final = {"train": 20, "val": 5, "test": 10}


def write_network(folder: Path) -> Path:
    network = cnn4(width=0.25, input_shape=SHAPE, classes=len(DIGITS))
    file = folder / "narrow.bf"
    file.write_bytes(weights_file(Weights(network, (FP32,), initial_tensors(network, FP32, 0))))
    return file


def write_set(folder: Path) -> Path:
    digits = handwritten()
    rng = np.random.default_rng(0)
    unused = {digit: iter(rng.permutation(digits.pictures_NCHW[digits.labels_N == digit, 0])) for digit in DIGITS}
    for split, count in PER_CLASS.items():
        for digit in DIGITS:
            place = folder / "digits" / split / str(digit)
            place.mkdir(parents=True)
            for number in range(count):
                Image.fromarray(next(unused[digit])).convert("RGB").save(place / f"{number}.png")
    return folder / "digits"
