"""Divides pictures into folds so that related ones stay together (BF-128).

A picture whose near-copies are trained on says nothing about new pictures. The first of these that divides the
pictures well enough is used:

    objects   three or more subfolders of the class folders, or first words of names that several classes share
    days      from names, subfolders or EXIF, or else from the files' times
    objects   two of them
    visits    pictures taken within seconds of each other
    bursts    near-duplicates that follow each other in the order of their serial numbers
    pictures  each alone, except for a camera's visits

Only objects and days show the accuracy on new pictures. A group's fold depends on nothing but its name or date, so
that it stays the same as pictures are added and is the same on all devices. The exceptions are the oldest groups,
which the devices spread over the folds, or a young fleet would hold back half of its pictures at once. And
once a device has fine-tuned, its groups keep their folds (`stored_folds`).
"""

import os
import re
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from hashlib import sha256
from math import nan
from pathlib import Path
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets import stored_folds
from bitfleet.datasets.captures import (
    DAY_S,
    FROM_CAMERA,
    Looks,
    Taken,
    are_possible,
    from_local_seconds,
    from_unix_time,
    has_day_number,
    local_seconds,
    prefix_of,
    time_in_name,
)
from bitfleet.datasets.dataset import Labels, Numbers
from bitfleet.protocol.classifier.confidence import spans_folds
from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS
from bitfleet.protocol.wire.messages import HeldBack

VISIT_GAP_S: Final = 10.0
VISIT_PICTURES: Final = 12
"""A visit or a burst ends after this many pictures, or a busy scene would be a single one."""
NEAR_COPY: Final = 0.97
"""The correlation of two thumbnails above which they show the same."""
LARGEST_SHARE: Final = 0.85
"""If one fold has more of the pictures, too few are left to learn from while it is held back."""
FIRST_FOLDS: Final = ((2, 0), (3, 4, 1), (5, 1, 7), (6, 7, 0))
"""The folds of the oldest groups, by fold order. The first is never held back from training, which may have used it."""
ENOUGH_VALIDATION: Final = 10
"""After fine-tuning, another grouping must leave this many validation pictures, or half of the present ones."""
LEAST_SIZE: Final = 0.2
"""A day or object counts if it has this share of their mean number of pictures."""
COMPARED: Final = 500
_BLOCK: Final = 4096
"""`COMPARED` thumbnails are compared with this many at a time, which takes 8 MB."""
_LATEST_FILE_S: Final = 1e11
"""A damaged file system may give a time beyond the year 9999, which has no datetime."""
_YEAR_AND_MONTH: Final = re.compile(r"/20\d\d(/[01]\d)?$")
_GOLDEN: Final = (5**0.5 - 1) / 2
"""Its multiples spread days evenly over the folds, whatever their weekly pattern."""

Times = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Groups:
    """Each picture's group and fold. `held_back` is empty unless the groups are days or objects."""

    groups_N: Numbers
    folds_N: Numbers
    held_back: str = ""

    def take(self, numbers_M: Numbers) -> "Groups":
        return Groups(self.groups_N[numbers_M], self.folds_N[numbers_M], self.held_back)

    def count(self) -> int:
        """Leave out the groups that are too small to make an accuracy more certain."""
        sizes_G = np.unique(self.groups_N, return_counts=True)[1]
        return int((sizes_G * len(sizes_G) >= LEAST_SIZE * len(self.groups_N)).sum())


def groups_of(paths: Sequence[Path], labels_N: Labels, cache: Path | None = None, *, decodes: bool = True) -> Groups:
    """Group labelled picture files. `cache` and `decodes` are as in `Looks`; the stored folds are beside `cache`."""
    files = _Files(paths, labels_N, cache, decodes)
    remembered_N = np.full(len(paths), stored_folds.NEW)
    if cache:
        remembered_N = stored_folds.remembered_folds(cache.parent, paths)
    least = min(ENOUGH_VALIDATION, _count_validation(remembered_N) / 2)

    def with_kept_folds(found: Groups) -> Groups:
        return replace(found, folds_N=stored_folds.keep_folds(found.groups_N, found.folds_N, remembered_N))

    candidates = map(with_kept_folds, files.candidates())
    usable = (each for each in candidates if _divides(each, labels_N) and _count_validation(each.folds_N) >= least)
    found = next(usable, None) or with_kept_folds(files.singles())
    if cache and decodes and found.held_back:
        stored_folds.settle_fold_order(cache.parent, int(found.groups_N.max()) + 1)
    return found


def _count_validation(folds_N: Numbers) -> int:
    return int(np.isin(folds_N, range(HELD_OUT_FOLDS)).sum())


def _divides(found: Groups, labels_N: Labels) -> bool:
    is_spread = np.bincount(found.folds_N).max() <= LARGEST_SHARE * len(labels_N)
    return bool(is_spread and 2 * spans_folds(labels_N, found.folds_N).sum() > len(labels_N))


class _Files:
    """Each fact about the files is found when it is first needed, because the later ones take longer."""

    def __init__(self, paths: Sequence[Path], labels_N: Labels, cache: Path | None, decodes: bool) -> None:
        self._paths = paths
        self._labels_N = labels_N
        self._cache = cache
        self._decodes = decodes
        self._is_cameras_N = np.array([FROM_CAMERA.fullmatch(path.name) is not None for path in paths])

    def candidates(self) -> Iterator[Groups]:
        objects = [found for found in (self._by_folder(), self._by_prefix()) if found is not None]
        yield from (found for found in objects if found.groups_N.max() > 1)
        dates_N = self._dates()
        if np.ptp(dates_N) > DAY_S / 2:  # files that were copied around midnight are of one day
            days = (dates_N // DAY_S).astype(np.int64).tolist()
            yield self._grouped(days, dates_N, HeldBack.DAYS, lambda day: int(day * _GOLDEN % 1 * FOLDS))
        yield from objects
        moments_N = np.array(list(map(self._moment_s, range(len(self._paths)))))
        if not np.isnan(moments_N).any():
            yield self._joined(self._visits(moments_N))
        yield self._joined(self._bursts())

    def singles(self) -> Groups:
        return self._joined(np.arange(len(self._paths)))

    def _grouped(self, keys: Sequence[Hashable], age_N: Times, held_back: str, fold_of: Callable[..., int]) -> Groups:
        ordered = dict.fromkeys(key for _, key in sorted(zip(age_N.tolist(), keys, strict=True)))
        numbers = {key: number for number, key in enumerate(ordered)}
        first = FIRST_FOLDS[stored_folds.fold_order_for(self._cache.parent, len(ordered)) if self._cache else 0]
        folds_G = np.array([*first, *map(fold_of, list(ordered)[len(first) :])])
        groups_N = np.array([numbers[key] for key in keys])
        return Groups(groups_N, folds_G[groups_N], str(held_back))

    # --- what the files reveal ---

    def _dates(self) -> Times:
        """Pictures from a clock that was not set join the oldest day."""
        dates_N = np.array(list(map(local_seconds, self._named)))
        if np.isnan(dates_N).any():
            dates_N = np.where(np.isnan(dates_N), self._looks[0], dates_N)
            dates_N = np.where(np.isnan(dates_N), self._written_N, dates_N)
        is_dated_N = are_possible(dates_N)
        for at in np.flatnonzero(~is_dated_N).tolist():
            is_dated_N[at] = has_day_number(self._name(at))
        return np.where(is_dated_N, dates_N, min(dates_N[is_dated_N], default=0.0))

    def _moment_s(self, at: int) -> float:
        """The Unix time at which a picture was taken; NaN if only its file has one, which a copy changes."""
        taken = self._named[at]
        if (taken is None or not taken.has_clock) and not np.isnan(exif_s := self._looks[0][at]):
            taken = from_local_seconds(exif_s)
        if taken is not None:
            taken = taken.completed_by(from_unix_time(self._modified_N[at]))
        return taken.local.timestamp() if taken and taken.has_clock else nan

    def _name(self, at: int) -> str:
        return f"{self._paths[at].name} {self._subfolders[at]}"

    @cached_property
    def _subfolders(self) -> list[str]:
        """The folder of each picture, below the deepest one that all of its class share. A date stays whole."""
        folders, labels = [os.path.dirname(path) for path in self._paths], self._labels_N.tolist()  # noqa: PTH120
        of_class: dict[int, set[str]] = {}
        for label, folder in zip(labels, folders, strict=True):
            of_class.setdefault(label, set()).add(folder)
        shared = {label: len(_YEAR_AND_MONTH.sub("", os.path.commonpath(found))) for label, found in of_class.items()}
        return [folder[shared[label] :].strip("/") for label, folder in zip(labels, folders, strict=True)]

    @cached_property
    def _modified_N(self) -> Times:
        """The files' Unix times, which do not jump when the clocks change."""
        return np.array(list(map(_modified_s, self._paths))).clip(0, _LATEST_FILE_S)

    @cached_property
    def _written_N(self) -> Times:
        """The files' local times."""
        return np.array([from_unix_time(unix_s).local_s for unix_s in self._modified_N.tolist()])

    @cached_property
    def _named(self) -> list[Taken | None]:
        """The time in each picture's name or folder. A camera's picture has that of its file."""
        return [
            from_unix_time(self._modified_N[at]) if is_cameras else time_in_name(self._name(at))
            for at, is_cameras in enumerate(self._is_cameras_N.tolist())
        ]

    @cached_property
    def _looks(self) -> tuple[Times, npt.NDArray[np.uint8]]:
        """The EXIF times and thumbnails. A camera's pictures need neither."""
        others_M = np.flatnonzero(~self._is_cameras_N)
        found = Looks([self._paths[at] for at in others_M.tolist()], self._cache, decodes=self._decodes)
        taken_N = np.full(len(self._paths), nan)
        looks_NL = np.zeros((len(self._paths), 64), np.uint8)
        taken_N[others_M], looks_NL[others_M] = found.taken_N, found.looks_NL
        return taken_N, looks_NL

    @cached_property
    def _directions_NL(self) -> npt.NDArray[np.float32]:
        centred_NL = self._looks[1] - self._looks[1].mean(axis=1, keepdims=True, dtype=np.float32)
        return np.asarray(centred_NL / np.maximum(np.linalg.norm(centred_NL, axis=1, keepdims=True), 1e-6))

    # --- objects ---

    def _by_folder(self) -> Groups | None:
        names = [folder.partition("/")[0] for folder in self._subfolders]
        are_dates = all(time_in_name(folder) for folder in set(self._subfolders) - {""})
        return None if are_dates else self._objects(names)

    def _by_prefix(self) -> Groups | None:
        """A word names a site if it occurs in several classes, and does not just mark copies of other pictures."""
        names = [prefix_of(path.name) for path in self._paths]
        classes = Counter(name for name, _ in set(zip(names, self._labels_N.tolist(), strict=True)))
        if len(classes) < 2 or 2 * sum(classes[name] > 1 and name != "" for name in names) <= len(names):
            return None
        found = self._objects(names)
        some_M = np.arange(0, len(names), 1 + len(names) // COMPARED)
        has_copy_M = np.zeros(len(some_M), bool)
        for start in range(0, len(names), _BLOCK):
            block = slice(start, start + _BLOCK)
            is_alike_MB = self._directions_NL[some_M] @ self._directions_NL[block].T > NEAR_COPY
            has_copy_M |= (is_alike_MB & (found.groups_N[some_M, None] != found.groups_N[block])).any(axis=1)
        return found if has_copy_M.mean() < 0.5 else None

    def _objects(self, names: Sequence[str]) -> Groups:
        return self._grouped(names, self._written_N // DAY_S, HeldBack.OBJECTS, lambda name: _hashed(os.fsencode(name)))

    # --- runs: each picture is given the number of the first of its run ---

    def _visits(self, taken_N: Times) -> Numbers:
        order_N = np.argsort(taken_N, kind="stable")
        return _runs(order_N, np.diff(taken_N[order_N]) <= VISIT_GAP_S)

    def _bursts(self) -> Numbers:
        order_N = np.array(sorted(range(len(self._paths)), key=lambda at: _by_number(str(self._paths[at]))))
        z_NL = self._directions_NL[order_N]
        return _runs(order_N, (z_NL[1:] * z_NL[:-1]).sum(axis=1) > NEAR_COPY)

    def _joined(self, first_N: Numbers) -> Groups:
        """Make groups of runs. A camera's visits always stay whole, and take the folds in turn."""
        visits_N = self._visits(np.where(self._is_cameras_N, self._modified_N, nan))
        first_N, folds_N = np.where(self._is_cameras_N, visits_N, first_N), np.zeros(len(first_N), np.int64)
        visits = sorted(set(visits_N[self._is_cameras_N].tolist()), key=self._modified_N.__getitem__)
        folds_N[visits] = np.arange(len(visits)) * 3 % FOLDS
        for at in set(first_N.tolist()).difference(visits):
            folds_N[at] = _hashed(self._looks[1][at].tobytes())  # so that copies of a picture share a fold
        return Groups(first_N, folds_N[first_N])


def _runs(order_N: Numbers, is_linked_M: npt.NDArray[np.bool_]) -> Numbers:
    first_N = np.empty_like(order_N)
    first = 0
    length = 0
    for at, is_linked in zip(order_N.tolist(), [False, *is_linked_M.tolist()], strict=True):
        first, length = (first, length + 1) if is_linked and length < VISIT_PICTURES else (at, 1)
        first_N[at] = first
    return first_N


def _hashed(data: bytes) -> int:
    return sha256(data).digest()[0] % FOLDS


def _by_number(name: str) -> str:
    return re.sub(r"\d+", lambda number: number[0].zfill(20), name)


def _modified_s(path: Path) -> float:
    try:
        return os.stat(path).st_mtime  # noqa: PTH116 (twice as fast)
    except OSError:
        return time.time()
