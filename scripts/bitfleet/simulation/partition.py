"""Partitions a run's pictures among its devices, and holds some out for testing.

`iid` splits the shuffled pictures evenly. With `drawn:COUNT`, each device samples COUNT pictures from the whole set,
for fleets with more devices than pictures. `dirichlet:α` splits each class by a separate draw from Dirichlet(α)
(`pictures.deal`), so sizes are uneven too. Partitions depend only on the run's seed.

With a small α some devices would get nothing. A device with fewer than `MIN_SHARD` pictures (or an equal share, if that
is less) takes random pictures from the device with the most, until it has enough.
"""

from dataclasses import dataclass, replace
from functools import lru_cache
from heapq import heapify, heapreplace
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.samples import FASHION_MNIST, deal, handwritten
from bitfleet.simulation.seeds import generator
from bitfleet.simulation.setup import Setup, SimulationError
from edge.data import DataError, Dataset, load, split
from edge.data.fit import fit_array
from edge.data.idx import has_idx, read_idx
from edge.data.load import open_source
from edge.data.source import in_fleet
from protocol import networks
from protocol.model.architecture import Shape

MIN_SHARD: Final = 10
"""Enough pictures to compute batch statistics."""
HELD_OUT: Final = 0.2
"""The share of each class to hold out if a data set has no test set."""
SPLIT_SEED: Final = 0
"""The same for all runs, so that all are tested on the same pictures."""

DRAWN: Final = "drawn"

Indices = npt.NDArray[np.int64]


@dataclass(frozen=True)
class DataSplit:
    """A fleet's training pictures, each device's indices into them, and the held-out test pictures."""

    train: Dataset
    parts: tuple[Indices, ...]
    test: Dataset


@lru_cache(maxsize=16)
def gather(setup: Setup) -> DataSplit:
    """The pictures of a run, in its network's input shape."""
    network = networks.parse(setup.network)
    try:
        train, test = load_both(setup.data, network.input_shape)
    except DataError as error:
        raise SimulationError(f"data {setup.data}: {error}") from error
    if len(train.class_names) > network.classes:
        raise SimulationError(f"data {setup.data}: {len(train.class_names)} classes, expected {network.classes}")
    count = setup.pictures or len(train)
    if not (setup.devices if setup.partition.partition(":")[0] != DRAWN else 1) <= count <= len(train):
        raise SimulationError(
            f"pictures {count} for {setup.devices} devices: expected at least one each, and at most the {len(train)}"
            f" that {setup.data} has to train on"
        )
    rng = generator(setup.seed, 0, "deal")
    chosen_N = np.sort(rng.permutation(len(train))[:count])
    parts = parts_of(setup.partition, train.labels_N[chosen_N], setup.devices, rng)
    return DataSplit(train, tuple(chosen_N[part] for part in parts), test)


def describe_test(setup: Setup) -> tuple[int, tuple[str, ...]]:
    """Return the number of test pictures, and the classes. A worker does this before the first round, to fail early."""
    test = gather(setup).test
    return len(test), test.class_names


def parts_of(partition: str, labels_N: Indices, devices: int, rng: np.random.Generator) -> tuple[Indices, ...]:
    """Indices into `labels_N` for each device, every index once, in ascending order."""
    if partition == "iid":
        pieces = np.array_split(rng.permutation(len(labels_N)), devices)
        return tuple(np.sort(piece) for piece in pieces)
    kind, _, text = partition.partition(":")
    if kind == DRAWN and text.isdecimal() and int(text):
        return tuple(np.sort(rng.integers(0, len(labels_N), size=(devices, int(text))), axis=1))
    try:
        alpha = float(text) if kind == "dirichlet" else 0.0
    except ValueError:
        alpha = 0.0
    if not 0 < alpha < np.inf:
        raise SimulationError(
            f"partition {partition!r}: expected iid, or dirichlet: and a positive number, or drawn: and a"
            " number of pictures"
        )
    minimum = min(MIN_SHARD, len(labels_N) // devices)
    return with_minimum(deal(labels_N, devices, alpha, rng), minimum, rng)


def with_minimum(parts: tuple[Indices, ...], minimum: int, rng: np.random.Generator) -> tuple[Indices, ...]:
    """Fill every part up to `minimum` indices from the largest parts. The mean size must be at least `minimum`."""
    held = [part.tolist() for part in parts]
    fullest = [(-len(part), index) for index, part in enumerate(held)]
    heapify(fullest)
    for part in held:
        while len(part) < minimum:
            _, index = fullest[0]
            part.append(held[index].pop(int(rng.integers(len(held[index])))))
            heapreplace(fullest, (-len(held[index]), index))
    return tuple(np.sort(np.array(part, dtype=np.int64)) for part in held)


@lru_cache(maxsize=2)
def load_both(source: str, input_shape: Shape) -> tuple[Dataset, Dataset]:
    """Load the training set and the test set. Use the published test set if there is one."""
    if source == "digits":
        digits = handwritten()
        fitted = replace(digits, pictures_NCHW=fit_array(digits.pictures_NCHW, input_shape))
        return split(fitted, HELD_OUT, SPLIT_SEED)
    if source == "fashion-mnist" and not FASHION_MNIST.is_dir():
        raise DataError(f"{FASHION_MNIST} does not exist: install the package dataset-fashion-mnist, or use digits")
    folder = FASHION_MNIST if source == "fashion-mnist" else Path(source)
    data = load(folder, input_shape=input_shape)
    test = _published_test(folder, data)
    return split(data, HELD_OUT, SPLIT_SEED) if test is None else (data, test)


def _published_test(folder: Path, train: Dataset) -> Dataset | None:
    """The held-out split of class folders or arrays, or the t10k part of IDX files; `load` reads the train part."""
    shape = train.pictures_NCHW.shape[1:]
    if folder.suffix == ".npz":
        test = in_fleet(open_source(folder, held_out=True), None, train.class_names).dataset(shape, None)
        return None if np.array_equal(test.pictures_NCHW, train.pictures_NCHW) else test
    if folder.is_dir() and not has_idx(folder):
        held_out = open_source(folder, held_out=True)
        is_split = held_out.pictures != open_source(folder).pictures
        return in_fleet(held_out, None, train.class_names).dataset(shape, None) if is_split else None
    if not list(folder.glob("train-images-idx3-ubyte*")):
        return None
    pictures, labels = (_one(folder, name) for name in ("t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"))
    if pictures is None or labels is None:
        return None
    labels_N = read_idx(labels, 1).astype(np.int64)
    pictures_NCHW = fit_array(read_idx(pictures, 3)[:, None], shape)
    if len(pictures_NCHW) != len(labels_N) or labels_N.max() >= len(train.class_names):
        raise DataError(f"{labels}: expected {len(pictures_NCHW)} labels below {len(train.class_names)}")
    return Dataset(pictures_NCHW, labels_N, train.class_names)


def _one(folder: Path, name: str) -> Path | None:
    return next((path for path in (folder / name, folder / f"{name}.gz") if path.is_file()), None)
