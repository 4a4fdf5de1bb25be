"""Deal labelled pictures to the demo's devices as cameras would have them, and keep others for testing."""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import numpy as np

from bitfleet.common.number_formats import plural
from bitfleet.datasets.dataset import DataError, Numbers
from bitfleet.datasets.groups import groups_of
from bitfleet.datasets.labelled_files import LabelledFiles, labelled_files
from bitfleet.protocol.wire.messages import HeldBack
from bitfleet.simulation.demo import name_of
from bitfleet.simulation.local.photo_fleet import Photographs
from bitfleet.simulation.samples import HELD_OUT, deal

USUAL_ALPHA: Final = 1.0
_GROUPS: Final[dict[str, str]] = {HeldBack.OBJECTS: "sites or objects", HeldBack.DAYS: "days"}


@dataclass(frozen=True)
class Dealt:
    """Each device's pictures, and the test pictures. `method` and `test_origin` say how they were chosen."""

    shares: Sequence[Photographs]
    test: Photographs
    method: str
    test_origin: str

    def sentences(self) -> Iterator[str]:
        classes = len(_classes(self.shares))
        yield f"{count(*self.shares):,} pictures are dealt to {plural(len(self.shares), 'device')} {self.method}"
        for index, share in enumerate(self.shares):
            yield f"{name_of(index)} has {plural(count(share), 'picture')}, in {len(share)} of {classes} classes"
        yield f"all are tested on the same {plural(count(self.test), 'other picture')}, {self.test_origin}"


def dealt(source: Path, devices: int, *, alpha: float | None, seed: int, held_out: float = HELD_OUT) -> Dealt:
    """Deal whole sites or days if there are enough and no `alpha` is given. Devices without pictures are dropped.

    The source's test split is used if it has one, and otherwise the share `held_out`. Raises DataError.
    """
    rng = np.random.default_rng(seed)
    files = labelled_files(source)
    _require_two(set(files.labels))
    labels_N = np.unique(files.labels, return_inverse=True)[1]
    test = _test_split(source, files)
    found = _by_group(files, labels_N, devices, test, held_out, rng) if alpha is None else None
    found = found or _at_random(files, labels_N, devices, test, held_out, alpha or USUAL_ALPHA, rng)
    _require_two(_classes(found.shares))
    return found


def count(*folders: Photographs) -> int:
    return sum(len(files) for folder in folders for files in folder.values())


def _by_group(
    files: LabelledFiles, labels_N: Numbers, devices: int, test: Photographs, held_out: float, rng: np.random.Generator
) -> Dealt | None:
    """None if there are too few groups, or if the test would take all pictures of a class."""
    groups = groups_of(files.paths, labels_N)
    order_G = rng.permutation(np.unique(groups.groups_N))
    tested = 0 if test else max(1, round(held_out * len(order_G)))
    if groups.held_back not in _GROUPS or len(order_G) < tested + devices:
        return None

    def pictures_of(chosen: Numbers) -> Photographs:
        return _by_class(files, np.flatnonzero(np.isin(groups.groups_N, chosen)))

    shares = [pictures_of(order_G[tested + index :: devices]) for index in range(devices)]
    if _classes(shares) != set(files.labels):
        return None
    kind = _GROUPS[groups.held_back]
    origin = "from the test split" if test else f"from other {kind}"
    return Dealt(shares, test or pictures_of(order_G[:tested]), f"by whole {kind}", origin)


def _at_random(
    files: LabelledFiles,
    labels_N: Numbers,
    devices: int,
    test: Photographs,
    held_out: float,
    alpha: float,
    rng: np.random.Generator,
) -> Dealt:
    is_test_N = np.zeros(len(labels_N), bool)
    for label in () if test else np.unique(labels_N):
        own_M = rng.permutation(np.flatnonzero(labels_N == label))
        is_test_N[own_M[: max(1, round(held_out * len(own_M)))]] = True
    rest_M = np.flatnonzero(~is_test_N)
    shares = [_by_class(files, rest_M[part]) for part in deal(labels_N[rest_M], devices, alpha, rng) if len(part)]
    method = f"at random, each class unevenly (Dirichlet {alpha:g})"
    origin = "from the test split" if test else "drawn at random"
    return Dealt(shares, test or _by_class(files, np.flatnonzero(is_test_N)), method, origin)


def _test_split(source: Path, training: LabelledFiles) -> Photographs:
    """Empty if the source has no test pictures of its classes."""
    with suppress(DataError):
        test = labelled_files(source, held_out=True)
        if set(test.paths).isdisjoint(training.paths):
            return _by_class(test, np.flatnonzero(np.isin(test.labels, training.labels)))
    return {}


def _by_class(files: LabelledFiles, numbers: Iterable[int]) -> Photographs:
    found = dict[str, list[Path]]()
    for at in numbers:
        found.setdefault(files.labels[at], []).append(files.paths[at])
    return found


def _classes(shares: Iterable[Photographs]) -> set[str]:
    return {name for share in shares for name in share}


def _require_two(classes: set[str]) -> None:
    if len(classes) < 2:
        raise DataError("expected at least two classes with two pictures each")
