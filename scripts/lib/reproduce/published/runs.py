"""Play a variant on all sets and seeds, or read what an earlier or a parallel process has kept."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from math import inf
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from bitfleet.model import OnProgress
from bitfleet.simulation.kept import Busy, digest_of, kept
from bitfleet.simulation.pretrained_comparison import titled

from edge.data import Dataset
from reproduce.published.fleets import TEST, VALIDATION, Outcome, Variant, play

TOLERATED_POINTS: Final = 1.0


@dataclass(frozen=True)
class PictureSet:
    """A set's pictures by split, and its number of seeds."""

    name: str
    splits: Mapping[str, Dataset]
    seeds: int

    @cached_property
    def digest(self) -> str:
        return digest_of(*self.splits.values())


@dataclass(frozen=True)
class Played:
    """A variant's outcomes by set and seed, and the rung whose accuracy is of interest."""

    by_set: Mapping[str, Sequence[Outcome]]
    rung: str

    @property
    def outcomes(self) -> list[Outcome]:
        return [each for seeds in self.by_set.values() for each in seeds]

    def at(self, rung: str) -> "Played":
        return replace(self, rung=rung)

    def percents(self, name: str) -> list[float]:
        return [each.percents(TEST)[self.rung] for each in self.by_set[name]]

    def points(self, name: str) -> npt.NDArray[np.float64]:
        """Return 100 for each correct answer on a set's test pictures, [seeds, pictures]."""
        return 100 * np.array([list(map(float, each.correct[TEST][self.rung])) for each in self.by_set[name]])


@dataclass(frozen=True)
class Runs:
    """`job` applies to all fleets. `used` collects the fleets that were asked for, by title."""

    sets: Sequence[PictureSet]
    start: Path
    job: Mapping[str, Any]
    devices: int
    folder: Path
    progress: OnProgress
    used: dict[str, Outcome] = field(default_factory=dict)

    def of(self, variant: Variant) -> Played:
        """Raises Busy if another process still has one of the fleets after this one has played the rest."""
        for each in self.sets:
            for seed in range(each.seeds):
                with suppress(Busy):
                    self._one(variant, each, seed)
        by_set = {each.name: [self._one(variant, each, seed) for seed in range(each.seeds)] for each in self.sets}
        return Played(by_set, variant.rung)

    def choose(self, candidates: Mapping[float, Variant], baseline: Variant) -> float:
        """Return the first candidate that loses at most a point in every set's validation, or else the last."""
        *others, last = candidates
        return next((key for key in others if self.validated(candidates[key], baseline) >= -TOLERATED_POINTS), last)

    def validated(self, variant: Variant, baseline: Variant) -> float:
        """Return the worst set's difference in points, with one seed. Stop at the first set that loses too much."""
        worst = inf
        for pictures in sorted(self.sets, key=lambda each: -len(each.splits[VALIDATION])):
            own = self._one(variant, pictures, 0).percents(VALIDATION)[variant.rung]
            usual = self._one(baseline, pictures, 0).percents(VALIDATION)[baseline.rung]
            worst = min(worst, own - usual)
            if worst < -TOLERATED_POINTS:
                break
        return worst

    def _one(self, variant: Variant, pictures: PictureSet, seed: int) -> Outcome:
        title = f"{variant} on {pictures.name}, seed {seed}"
        seeded = replace(variant, job={**self.job, **variant.job, "seed": seed})
        compute = partial(play, seeded, self.start, pictures.splits, self.devices, titled(title, self.progress))
        self.used[title] = kept(self.folder, [seeded, pictures.digest, self.devices], Outcome, compute)
        return self.used[title]
