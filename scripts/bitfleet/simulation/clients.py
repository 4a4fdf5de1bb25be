"""The user's own clients: a folder for each, or lists of indices.

As the `partition` of a setup, lists are a JSON object by client, so that they reach workers that share no disk.
"""

import json
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from os import PathLike, fspath
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import DataError, Dataset
from bitfleet.datasets.class_folders import HELD_OUT, is_unlabelled, is_visible, part_of, pictures_of
from bitfleet.datasets.dataset import Numbers
from bitfleet.protocol.classifier.class_names import class_key, is_unsorted
from bitfleet.protocol.model.architecture import Shape
from bitfleet.simulation import pictures
from bitfleet.simulation.setup import SimulationError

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


def is_own(partition: str) -> bool:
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
        if all(len(parts) > 1 and part_of(parts[0]) in HELD_OUT for parts in places):
            raise SimulationError(f"client {folder} has no pictures to train on: add some, or remove its folder")
    return list(map(str, folders))


def hint_at_clients(source: str) -> str:
    """Point to the option if the folders of a data set have subfolders in common. Otherwise empty."""
    folders = [] if source in pictures.PACKAGED_SIDES else _subfolders(Path(source))
    folders = [folder for folder in folders if not part_of(folder.name)]
    inside = Counter(class_key(each.name) for folder in folders for each in _subfolders(folder))
    if max(inside.values(), default=0) < 2:
        return ""
    return (
        f"{folders[0].name} and the folders beside it have the same subfolders. If each is a client and not a class,"
        f" set partition to {FOLDERS!r}"
    )


def read_clients(source: str, partition: str, input_shape: Shape) -> DataSplit:
    """Read the pictures of an own partition. Clients without test pictures hold out some of their own."""
    if partition == FOLDERS:
        return _from_folders(sources_of(source, partition), input_shape)
    data = pictures.read_training(source, input_shape)
    if data.skipped:
        raise DataError(f"indices would be ambiguous, since pictures are left out: {data.skipped[0]}")
    parts = {name: np.array(indices, np.int64) for name, indices in json.loads(partition).items()}
    for name, part in parts.items():
        if len(outside := part[(part < 0) | (part >= len(data))]):
            raise DataError(f"client {name} has the index {outside[0]}: expected 0 to {len(data) - 1}")
    if (test := pictures.published_test(source, data)) is not None:
        return DataSplit(data, tuple(parts.values()), test, tuple(parts))
    return _joined({name: _held_out(data.take(part)) for name, part in parts.items()})


def _from_folders(folders: Sequence[str], input_shape: Shape) -> DataSplit:
    sets = {folder: pictures.read_training(folder, input_shape) for folder in folders}
    if empty := [folder for folder, data in sets.items() if not len(data)]:
        raise DataError(f"client {empty[0]} has no labelled pictures: add some, or remove its folder")
    spellings = {class_key(name): name for data in reversed(sets.values()) for name in data.class_names}
    names = pictures.in_order(spellings.values())
    splits = {}
    for folder, data in sets.items():
        train = pictures.with_classes(data, names)
        test = pictures.published_test(folder, train)
        splits[Path(folder).name] = _held_out(train) if test is None else (train, test)
    return _joined(splits)


def _held_out(data: Dataset) -> tuple[Dataset, Dataset]:
    """Hold out every fifth picture, class after class. Rounding for each class would never test rare ones."""
    order_N = np.random.default_rng(pictures.SPLIT_SEED).permutation(len(data))
    order_N = order_N[np.argsort(data.labels_N[order_N], kind="stable")]
    step = round(1 / pictures.HELD_OUT)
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
