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

from bitfleet.datasets import Dataset
from bitfleet.model import OnProgress
from bitfleet.protocol.errors import ExpectedError
from bitfleet.simulation.local.steps import Steps
from bitfleet.simulation.pictures import digest_of
from reproduce.published.fleets import TEST, VALIDATION, Outcome, Variant, play
from reproduce.published.kept import Busy, kept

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
    """A variant's fleets by set and seed, and the rung whose accuracy is of interest.

    Fleets that were read from a record have their test accuracies by rung, but no outcomes.
    """

    accuracies: Mapping[str, Sequence[Mapping[str, float]]]
    by_set: Mapping[str, Sequence[Outcome]]
    rung: str

    @property
    def outcomes(self) -> list[Outcome]:
        return [each for seeds in self.by_set.values() for each in seeds]

    def at(self, rung: str) -> "Played":
        return replace(self, rung=rung)

    def percents(self, name: str) -> list[float]:
        return [each[self.rung] for each in self.accuracies[name]]

    def points(self, name: str) -> npt.NDArray[np.float64]:
        """Return 100 for each correct answer on a set's test pictures, [seeds, pictures]."""
        return 100 * np.array([list(map(float, each.correct[TEST][self.rung])) for each in self.by_set[name]])


@dataclass(frozen=True)
class Runs:
    """`job` applies to all fleets. `used` collects the fleets that were asked for, by title.

    If `renewed` names a rung, only its fleets are played. The others come from `recorded`, the summaries by title.
    """

    sets: Sequence[PictureSet]
    start: Path
    job: Mapping[str, Any]
    devices: int
    folder: Path
    progress: OnProgress
    used: dict[str, Outcome] = field(default_factory=dict)
    renewed: str = ""
    recorded: Mapping[str, Mapping[str, Any]] = field(default_factory=dict)

    def of(self, variant: Variant) -> Played:
        """Raises Busy if another process still has one of the fleets after this one has played the rest."""
        if self.renewed not in {"", variant.rung}:
            return Played({each.name: self._recorded(variant, each) for each in self.sets}, {}, variant.rung)
        for each in self.sets:
            for seed in range(each.seeds):
                with suppress(Busy):
                    self._one(variant, each, seed)
        by_set = {each.name: [self._one(variant, each, seed) for seed in range(each.seeds)] for each in self.sets}
        accuracies = {name: [each.percents(TEST) for each in seeds] for name, seeds in by_set.items()}
        return Played(accuracies, by_set, variant.rung)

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

    def _recorded(self, variant: Variant, pictures: PictureSet) -> list[Mapping[str, float]]:
        try:
            return [self.recorded[_title(variant, pictures, seed)][TEST] for seed in range(pictures.seeds)]
        except KeyError as error:
            raise ExpectedError(f"the record has no fleet {error}: run without --renew") from error

    def _one(self, variant: Variant, pictures: PictureSet, seed: int) -> Outcome:
        title = _title(variant, pictures, seed)
        seeded = replace(variant, job={**self.job, **variant.job, "seed": seed})
        steps = Steps(lambda step, fraction: self.progress(f"{title}: {step}", fraction))
        compute = partial(play, seeded, self.start, pictures.splits, self.devices, steps)
        self.used[title] = kept(self.folder, [seeded, pictures.digest, self.devices], Outcome, compute)
        return self.used[title]


def _title(variant: Variant, pictures: PictureSet, seed: int) -> str:
    return f"{variant} on {pictures.name}, seed {seed}"
