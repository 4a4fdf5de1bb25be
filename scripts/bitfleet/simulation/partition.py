"""Partitions a run's pictures among its devices, and holds some out for testing.

`iid` splits the shuffled pictures evenly. With `drawn:COUNT`, each device samples COUNT pictures from the whole set,
for fleets with more devices than pictures. `dirichlet:α` splits each class by a separate draw from Dirichlet(α)
(`pictures.deal`), so sizes are uneven too. Partitions depend only on the run's seed.

With a small α some devices would get nothing. A device with fewer than `MIN_SHARD` pictures (or an equal share, if that
is less) takes random pictures from the device with the most, until it has enough.

`clients` has the user's own partitions.
"""

from dataclasses import replace
from functools import lru_cache
from heapq import heapify, heapreplace
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import DataError, Dataset, split
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Shape
from bitfleet.simulation.clients import FOLDERS, DataSplit, is_own, read_clients
from bitfleet.simulation.pictures import HELD_OUT, SPLIT_SEED, published_test, read_training
from bitfleet.simulation.samples import deal
from bitfleet.simulation.seeds import generator
from bitfleet.simulation.setup import POOLED, Setup, SimulationError

MIN_SHARD: Final = 10
"""Enough pictures to compute batch statistics."""
DRAWN: Final = "drawn"

Indices = npt.NDArray[np.int64]


@lru_cache(maxsize=16)
def gather(setup: Setup) -> DataSplit:
    """The pictures of a run, in its network's input shape."""
    network = networks.parse(setup.network)
    try:
        if is_own(setup.partition):
            whole = _load_clients(setup.data, setup.partition, network.input_shape, setup.inputs)
        else:
            whole = _dealt(setup, *load_both(setup.data, network.input_shape, setup.inputs))
    except DataError as error:
        raise SimulationError(f"data {setup.data}: {error}") from error
    if len(whole.train.class_names) > network.classes:
        raise SimulationError(f"data {setup.data}: {len(whole.train.class_names)} classes, expected {network.classes}")
    if not len(whole.test):
        raise SimulationError(
            f"data {setup.data}: no test pictures: expected a test split, or five pictures of a class"
        )
    return _of_baseline(whole, setup.alone) if setup.clients else whole


def class_count(source: str, partition: str, input_shape: Shape) -> int:
    if is_own(partition):
        return len(_load_clients(source, partition, input_shape, "").train.class_names)
    return len(load_both(source, input_shape, "")[0].class_names)


def forget_pictures() -> None:
    for cached in (gather, load_both, _load_clients):
        cached.cache_clear()


def describe_test(setup: Setup) -> tuple[int, tuple[str, ...]]:
    """Return the number of test pictures, and the classes. A worker does this before the first round, to fail early."""
    test = gather(setup).test
    return len(test), test.class_names


def device_accuracies(setup: Setup, correct_N: npt.NDArray[np.float64]) -> list[float | None]:
    """Return the accuracy of each client. A pooled run has all of them, although it has one device."""
    is_pooled = setup.clients and setup.alone == POOLED
    return gather(fleet_of(setup) if is_pooled else setup).accuracies(correct_N)


def fleet_of(baseline: Setup) -> Setup:
    return replace(baseline, devices=baseline.clients, clients=0, alone=POOLED)


def _dealt(setup: Setup, train: Dataset, test: Dataset) -> DataSplit:
    devices = setup.clients or setup.devices
    count = setup.pictures or len(train)
    if not (devices if setup.partition.partition(":")[0] != DRAWN else 1) <= count <= len(train):
        raise SimulationError(
            f"pictures {count} for {devices} devices: expected at least one each, and at most the {len(train)}"
            f" that {setup.data} has to train on"
        )
    rng = generator(setup.seed, 0, "deal")
    chosen_N = np.sort(rng.permutation(len(train))[:count])
    parts = parts_of(setup.partition, train.labels_N[chosen_N], devices, rng)
    return DataSplit(train, tuple(chosen_N[part] for part in parts), test)


def _of_baseline(whole: DataSplit, client: int) -> DataSplit:
    """Give one device the pictures of a client, or those of all."""
    if client == POOLED:
        return DataSplit(whole.train, (np.unique(np.concatenate(whole.parts)),), whole.test)
    if not whole.own_tests:
        return DataSplit(whole.train, (whole.parts[client],), whole.test)
    test = whole.test.take(whole.own_tests[client])
    return DataSplit(whole.train, (whole.parts[client],), test, own_tests=(np.arange(len(test)),))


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
            f" number of pictures, or {FOLDERS}, or indices in a .json file"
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
def load_both(source: str, input_shape: Shape, _inputs: str = "") -> tuple[Dataset, Dataset]:
    """Load the training set and the test set. A cluster's workers read them again when `inputs` changes."""
    data = read_training(source, input_shape)
    test = published_test(source, data)
    return split(data, HELD_OUT, SPLIT_SEED) if test is None else (data, test)


@lru_cache(maxsize=2)
def _load_clients(source: str, partition: str, input_shape: Shape, _inputs: str) -> DataSplit:
    return read_clients(source, partition, input_shape)
