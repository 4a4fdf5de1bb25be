"""The trials of `scripts/bench/learning --by-site`: which pictures a site has, and which it is tested on."""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final, Self

import numpy as np

from bitfleet.datasets import DataError
from bitfleet.datasets.labelled_files import labelled_files
from bitfleet.edge.camera.similarity import worth_labelling
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.model.precision import Float32
from bitfleet.simulation.local.photo_fleet import Photographs

COUNTS: Final = (5, 15, 40)
"""The numbers of labels between none and all."""
LEAST_TESTED: Final = 5
"""A class is withheld from a site only if the site has this many test pictures of it."""
RARER: Final = 4
"""At a site with two classes, one in this many pictures of the second class is kept."""
_NONE: Final = np.empty(0, np.int64)


@dataclass(frozen=True)
class Site:
    """The numbers of a site's pictures in its set."""

    name: str
    train_N: Int64
    test_M: Int64


@dataclass(frozen=True)
class SiteSet:
    """A folder with SITE/train/CLASS and SITE/test/CLASS. Pictures are numbered in the order of `files`."""

    folder: Path
    sites: list[Site]
    files: list[Path]
    classes: list[str]
    labels_A: Int64

    @classmethod
    def read(cls, folder: Path) -> Self:
        """Raises DataError for another layout."""
        names = sorted(each.parent.name for each in folder.glob("*/train") if each.with_name("test").is_dir())
        if len(names) < 2:
            raise DataError(f"{folder}: expected two or more sites, as SITE/train/CLASS and SITE/test/CLASS")
        files = list[Path]()
        labels = list[str]()

        def add(part: Path) -> Int64:
            found = labelled_files(part)
            files.extend(found.paths)
            labels.extend(found.labels)
            return np.arange(len(files) - len(found.paths), len(files))

        sites = [Site(name, add(folder / name / "train"), add(folder / name / "test")) for name in names]
        classes, labels_A = np.unique(labels, return_inverse=True)
        return cls(folder, sites, files, classes.tolist(), labels_A)

    def photographs(self, numbers_N: Int64) -> Photographs:
        found = dict[str, list[Path]]()
        for number in numbers_N:
            found.setdefault(self.classes[self.labels_A[number]], []).append(self.files[number])
        return found


@dataclass(frozen=True)
class Trial:
    """What one site has. All other sites have all their labels."""

    labelled_L: Int64
    unlabelled_U: Int64
    tested_M: Int64


@dataclass(frozen=True)
class Setting:
    """What trials are made from. `features` computes those of the whole set, before fine-tuning."""

    site: Site
    labels_A: Int64
    features: Callable[[], Float32]
    seeds: int


def _all_labels(setting: Setting) -> Iterator[Trial]:
    yield Trial(setting.site.train_N, _NONE, setting.site.test_M)


def _no_labels(setting: Setting) -> Iterator[Trial]:
    yield _labelling(setting.site, _NONE)


def _random_labels(count: int, setting: Setting) -> Iterator[Trial]:
    for seed in range(setting.seeds):
        yield _labelling(setting.site, np.random.default_rng(seed).permutation(setting.site.train_N)[:count])


def _picked_labels(count: int, setting: Setting) -> Iterator[Trial]:
    x_NI = setting.features()[setting.site.train_N]
    firsts = [rows[0] for rows in worth_labelling(x_NI, x_NI[:0], count)]
    yield _labelling(setting.site, setting.site.train_N[firsts])


def _labelling(site: Site, labelled_L: Int64) -> Trial:
    return Trial(np.sort(labelled_L), np.setdiff1d(site.train_N, labelled_L), site.test_M)


def _lacking_class(setting: Setting) -> Iterator[Trial]:
    """The site has all labels but no picture of one class, and is tested on that class. Each seed takes another."""
    site = setting.site
    labels_N = setting.labels_A[site.train_N]
    labels_M = setting.labels_A[site.test_M]
    common_K = np.flatnonzero(np.bincount(labels_M) >= LEAST_TESTED)
    for label in np.random.default_rng(list(site.name.encode())).permutation(common_K)[: setting.seeds]:
        yield Trial(site.train_N[labels_N != label], _NONE, site.test_M[labels_M == label])


def _two_classes(setting: Setting) -> Iterator[Trial]:
    """The site has no labels, and sees only its two most common classes, one of them rarely."""
    site = setting.site
    first, second = np.argsort(-np.bincount(setting.labels_A[site.train_N], minlength=2), kind="stable")[:2]

    def kept(numbers_N: Int64) -> Int64:
        labels_N = setting.labels_A[numbers_N]
        return np.concatenate([numbers_N[labels_N == first], numbers_N[labels_N == second][::RARER]])

    yield Trial(_NONE, kept(site.train_N), kept(site.test_M))


TRIALS: Final[Mapping[str, Callable[[Setting], Iterator[Trial]]]] = {
    "0": _no_labels,
    **{str(count): partial(_random_labels, count) for count in COUNTS},
    "all": _all_labels,
    **{f"picked-{count}": partial(_picked_labels, count) for count in COUNTS},
    "lacking": _lacking_class,
    "two-classes": _two_classes,
}
