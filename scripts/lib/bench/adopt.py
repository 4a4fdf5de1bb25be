"""Accuracy of a ResNet18 that was trained elsewhere, after it was adopted and quantized without training.

    scripts/bench/adopt                                          full width, about ten minutes
    scripts/bench/adopt --quick                                  an eighth of the width, few pictures
    scripts/bench/adopt --json docs/results/bench/adopt.json

The network is torchvision's ResNet18 with its 7×7 stem. A plain PyTorch loop trains it at full precision on normalised
pictures of Fashion-MNIST (or scikit-learn's digits if that is missing). Its state dictionary then goes through
`bitfleet adopt` and `model --calibrate` at each precision. The exported files are compared with PyTorch on all
test pictures.
"""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import numpy as np
import torch
from evidence import Figure, at_least, measured
from samples.foreign_resnet import DEVIATION, MEAN, logits, normalised, trained
from samples.narrow import real_pictures

from bench.harness import console, finish, limited, options, scratch
from bitfleet.datasets import Dataset
from bitfleet.protocol.networks import resnet18

PRECISIONS: Final = ("fp32", "W8A8", "W6A8", "W4A8")
LIMITS: Final = {"W8A8": at_least(-0.3)}
"""The accuracy relative to PyTorch, in points."""
SHAPE: Final = (1, 28, 28)
TRAINED_ON: Final = 12_000
EPOCHS: Final = 2
WIDTH: Final = 64
QUICK_TRAINED_ON: Final = 1_000
QUICK_TESTED_ON: Final = 200
QUICK_WIDTH: Final = 8


def main() -> None:
    arguments = options(__doc__, quick="an eighth of the width, few pictures, no limits").parse_args()
    train, test = real_pictures(resnet18(input_shape=SHAPE))
    count = QUICK_TRAINED_ON if arguments.quick else TRAINED_ON
    train = train.take(np.random.default_rng(0).permutation(len(train))[:count])
    test = test.take(np.arange(min(len(test), QUICK_TESTED_ON))) if arguments.quick else test
    figures = _figures(train, test, scratch(), QUICK_WIDTH if arguments.quick else WIDTH)
    finish(arguments, limited(figures, arguments), ("numpy", "onnx", "onnxruntime", "torch"))


def _figures(train: Dataset, test: Dataset, folder: Path, width: int) -> Iterator[Figure]:
    with console.status("training at full precision"):
        accuracy = _train(train, test, folder, width)
    note = "torchvision's ResNet18, 7x7 stem, trained in torch"
    yield measured("torch.accuracy", 100 * accuracy, "%", note=note, of=len(test))
    with console.status("adopting the network"):
        shape = ("--normalize", f"{MEAN}/{DEVIATION}", "--input", "x".join(map(str, SHAPE)))
        _export("adopt", f"{folder}/net.pth", *shape, "--out", f"{folder}/net.bf")
    for precision in PRECISIONS:
        with console.status(f"exporting {precision} and checking it on {len(test):,} pictures"):
            facts = _exported(folder, precision)
        gap = 100 * (facts["accuracy"] - accuracy)
        note = f"against torch, adopted and calibrated without training; {facts['bytes'] / 1e6:.2f} MB"
        yield measured(f"{precision}.gap", gap, "points", LIMITS.get(precision), note, of=len(test))


def _train(train: Dataset, test: Dataset, folder: Path, width: int) -> float:
    """Train in PyTorch, write the files that a user would bring, and return the test accuracy."""
    torch.set_num_threads(1)
    network = trained(train.pictures_NCHW, train.labels_N, epochs=EPOCHS, width=width, kernel=7)
    torch.save(network.state_dict(), folder / "net.pth")
    np.savez(folder / "training.npz", pictures=train.pictures_NCHW)
    np.savez(folder / "test.npz", pictures=test.pictures_NCHW, labels=test.labels_N)
    named = logits(network, normalised(test.pictures_NCHW)).argmax(axis=1)
    return float((named == test.labels_N).mean())


def _exported(folder: Path, precision: str) -> dict[str, Any]:
    options = ["--weights", f"{folder}/net.bf", "--precision", precision, "--pictures", f"{folder}/test.npz"]
    calibrate = [] if precision == "fp32" else ["--calibrate", f"{folder}/training.npz"]
    return _export("build", *options, *calibrate, "--out", f"{folder}/{precision}.onnx")


def _export(*arguments: str) -> dict[str, Any]:
    command = [sys.executable, "-m", "bitfleet", "model", *arguments, "--json"]
    return json.loads(subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout)
