"""Partitions a run's pictures among its devices, and holds some out for testing.

`iid` splits the shuffled pictures evenly. With `drawn:COUNT`, each device samples COUNT pictures from the whole set,
for fleets with more devices than pictures. `dirichlet:α` splits each class by a separate draw from Dirichlet(α)
(`samples.deal`), so sizes are uneven too. Partitions depend only on the run's seed.

With a small α some devices would get nothing. A device with fewer than `MIN_SHARD` pictures (or an equal share, if that
is less) takes random pictures from the device with the most, until it has enough.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from heapq import heapify, heapreplace
from itertools import pairwise
from os import PathLike, fspath
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import DataError, Dataset, split
from bitfleet.datasets.class_folders import HELD_OUT as TEST_FOLDERS
from bitfleet.datasets.class_folders import is_unlabelled, is_visible, part_of, pictures_of
from bitfleet.datasets.dataset import Numbers
from bitfleet.protocol import networks
from bitfleet.protocol.classifier.class_names import class_key, is_unsorted
from bitfleet.protocol.model.architecture import Shape
from bitfleet.simulation.pictures import (
    HELD_OUT,
    PACKAGED_SIDES,
    SPLIT_SEED,
    in_order,
    published_test,
    read_training,
    with_classes,
)
from bitfleet.simulation.samples import deal
from bitfleet.simulation.setup import POOLED, Setup, SimulationError, generator

# --- The user's own clients: a folder for each, or lists of indices ---
# As the `partition` of a setup, lists are a JSON object by client, so that they reach workers that share no disk.

FOLDERS: Final = "folders"
_EXPECTED: Final = "expected a list of whole numbers for each client"


@dataclass(frozen=True)
class DataSplit:
    """A fleet's training pictures, each device's indices into them, and the held-out test pictures.

    Attributes:
        names: those of the user's own clients.
        own_tests: each device's indices into `test`. Empty if all share the test pictures.
    """

    train: Dataset
    parts: tuple[Numbers, ...]
    test: Dataset
    names: tuple[str, ...] = ()
    own_tests: tuple[Numbers, ...] = ()

    def name_of(self, device: int) -> str:
        return self.names[device] if self.names else str(device)

    def accuracies(self, correct_N: npt.NDArray[np.float64]) -> list[float | None]:
        """Return each device's accuracy, given how often each test picture was classified correctly, from 0 to 1.

        Without test pictures of its own, each class counts as much as in the device's training pictures.
        """
        if self.own_tests:
            return [float(correct_N[own].mean()) if len(own) else None for own in self.own_tests]
        tested_K = np.array(self.test.counts)
        accuracy_K = np.bincount(self.test.labels_N, correct_N, len(tested_K)) / np.maximum(tested_K, 1)
        labels = (self.train.labels_N[part] for part in self.parts)
        tested = (labels_M[tested_K[labels_M] > 0] for labels_M in labels)
        return [float(accuracy_K[labels_M].mean()) if len(labels_M) else None for labels_M in tested]


def partition_text(given: Any) -> str:
    """Return the text of a partition that is a name, a JSON file, or indices in a list or by client."""
    if isinstance(given, str | PathLike):
        text = fspath(given)
        if not text.lower().endswith(".json"):
            return text
        try:
            given = json.loads(Path(text).expanduser().read_bytes())
        except ValueError as error:
            raise SimulationError(f"partition {text}: not JSON ({error}): {_EXPECTED}") from error
    try:
        pairs = given.items() if isinstance(given, Mapping) else enumerate(given)
        lists = {str(name): np.array(sorted(indices)) for name, indices in pairs}
    except (TypeError, ValueError) as error:
        raise SimulationError(f"partition {given!r:.60}: {_EXPECTED}") from error
    if not lists:
        raise SimulationError(f"partition has no clients: {_EXPECTED}")
    owners: dict[int, str] = {}
    for name, indices_M in lists.items():
        if not indices_M.size:
            raise SimulationError(f"partition: client {name} has no pictures: expected at least one")
        if indices_M.ndim != 1 or indices_M.dtype.kind not in "iu":
            raise SimulationError(f"partition: client {name} has {indices_M.tolist()!r:.60}: {_EXPECTED}")
        for index in indices_M.tolist():
            if index in owners:
                place = f"in client {owners[index]} and again in client {name}"
                raise SimulationError(f"partition: index {index} is {place}: expected each picture once")
            owners[index] = name
    return json.dumps({name: indices_M.tolist() for name, indices_M in lists.items()}, separators=(",", ":"))


def is_own_partition(partition: str) -> bool:
    return partition == FOLDERS or partition.startswith("{")


def count_clients(source: str, partition: str) -> int:
    """Count the clients of an own partition, without reading a picture."""
    return len(sources_of(source, partition) if partition == FOLDERS else json.loads(partition))


def sources_of(source: str, partition: str) -> list[str]:
    """Return each client's folder, or else the one source of all."""
    if partition != FOLDERS:
        return [source]
    folders = _subfolders(Path(source))
    if not folders or all(folder.name.lower() == part_of(folder.name) for folder in folders):
        raise SimulationError(f"partition {FOLDERS}: expected {source}/CLIENT/CLASS or {source}/CLIENT/train/CLASS")
    for folder in folders:
        places = (picture.relative_to(folder).parts for picture in pictures_of(folder))
        if all(len(parts) > 1 and part_of(parts[0]) in TEST_FOLDERS for parts in places):
            raise SimulationError(f"client {folder} has no pictures to train on: add some, or remove its folder")
    return list(map(str, folders))


def hint_at_clients(source: str) -> str:
    """Point to the option if the folders of a data set have subfolders in common. Otherwise empty."""
    folders = [] if source in PACKAGED_SIDES else _subfolders(Path(source))
    folders = [folder for folder in folders if not part_of(folder.name)]
    inside = Counter(class_key(each.name) for folder in folders for each in _subfolders(folder))
    if max(inside.values(), default=0) < 2:
        return ""
    return (
        f"{folders[0].name} and the folders beside it have the same subfolders. If each is a client and not a class,"
        f" set partition to {FOLDERS!r}"
    )


def _read_clients(source: str, partition: str, input_shape: Shape) -> DataSplit:
    """Read the pictures of an own partition. Clients without test pictures hold out some of their own."""
    if partition == FOLDERS:
        return _from_folders(sources_of(source, partition), input_shape)
    data = read_training(source, input_shape)
    if data.skipped:
        raise DataError(f"indices would be ambiguous, since pictures are left out: {data.skipped[0]}")
    parts = {name: np.array(indices, np.int64) for name, indices in json.loads(partition).items()}
    for name, part in parts.items():
        if len(outside := part[(part < 0) | (part >= len(data))]):
            raise DataError(f"client {name} has the index {outside[0]}: expected 0 to {len(data) - 1}")
    if (test := published_test(source, data)) is not None:
        return DataSplit(data, tuple(parts.values()), test, tuple(parts))
    return _joined({name: _held_out(data.take(part)) for name, part in parts.items()})


def _from_folders(folders: Sequence[str], input_shape: Shape) -> DataSplit:
    sets = {folder: read_training(folder, input_shape) for folder in folders}
    if empty := [folder for folder, data in sets.items() if not len(data)]:
        raise DataError(f"client {empty[0]} has no labelled pictures: add some, or remove its folder")
    spellings = {class_key(name): name for data in reversed(sets.values()) for name in data.class_names}
    names = in_order(spellings.values())
    splits = {}
    for folder, data in sets.items():
        train = with_classes(data, names)
        test = published_test(folder, train)
        splits[Path(folder).name] = _held_out(train) if test is None else (train, test)
    return _joined(splits)


def _held_out(data: Dataset) -> tuple[Dataset, Dataset]:
    """Hold out every fifth picture, class after class. Rounding for each class would never test rare ones."""
    order_N = np.random.default_rng(SPLIT_SEED).permutation(len(data))
    order_N = order_N[np.argsort(data.labels_N[order_N], kind="stable")]
    step = round(1 / HELD_OUT)
    test_M = np.sort(order_N[step - 1 :: step])
    return data.take(np.setdiff1d(order_N, test_M)), data.take(test_M)


def _joined(splits: Mapping[str, tuple[Dataset, Dataset]]) -> DataSplit:
    train, parts = _concatenated([train for train, _ in splits.values()])
    test, own_tests = _concatenated([test for _, test in splits.values()])
    return DataSplit(train, parts, test, tuple(splits), own_tests)


def _concatenated(sets: Sequence[Dataset]) -> tuple[Dataset, tuple[Numbers, ...]]:
    """Return one set, and the indices that each of `sets` has in it."""
    whole = replace(
        sets[0],
        pictures_NCHW=np.concatenate([each.pictures_NCHW for each in sets]),
        labels_N=np.concatenate([each.labels_N for each in sets]),
        skipped=tuple(message for each in sets for message in each.skipped),
        notes=tuple(message for each in sets for message in each.notes),
    )
    ends = np.cumsum([0, *map(len, sets)])
    return whole, tuple(np.arange(start, end) for start, end in pairwise(ends))


def _subfolders(folder: Path) -> list[Path]:
    """List the visible folders that could be a client or a class."""
    inside = sorted(folder.iterdir()) if folder.is_dir() else []
    visible = (each for each in inside if is_visible(each.name) and each.is_dir())
    return [each for each in visible if not (is_unsorted(each.name) or is_unlabelled(each.name))]


# --- The pictures of a run ---

MIN_SHARD: Final = 10
"""Enough pictures to compute batch statistics."""
DRAWN: Final = "drawn"

Indices = npt.NDArray[np.int64]


@lru_cache(maxsize=16)
def gather(setup: Setup) -> DataSplit:
    """The pictures of a run, in its network's input shape."""
    network = networks.parse(setup.network)
    try:
        if is_own_partition(setup.partition):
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
    if is_own_partition(partition):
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
    return _read_clients(source, partition, input_shape)
