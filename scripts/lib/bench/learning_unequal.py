"""`scripts/bench/learning --unequal`: what dividing a round's steps by speed costs in accuracy at real sites.

For each seed, a fleet fine-tunes with equal devices, with one that is five times slower, and with one that is five
times faster. That device is at another site for each seed. Each site is tested with its own model.
"""

from argparse import Namespace
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
from evidence import Figure, averaged

from bench.harness import console, finish, scratch
from bench.learning_figures import paired
from bench.learning_runs import Run
from bench.learning_site_models import SiteModels
from bench.learning_site_trials import SiteSet, Trial

UNEQUAL: Final = ("slow", "fast")


@dataclass(frozen=True)
class Result:
    """The accuracy at each site, by the kind of fleet. `odd` is the site whose device differs."""

    data: str
    seed: int
    odd: int
    accuracies: Mapping[str, Sequence[float]]


def main(arguments: Namespace, runs: Sequence[Run]) -> None:
    results = [_compare_fleets(run, arguments.keep or scratch()) for run in runs]
    figures = list[Figure]()
    for name in dict.fromkeys(each.data for each in results):
        figures += _figures_of_set(name, [each for each in results if each.data == name])
    finish(arguments, figures, ("numpy", "onnxruntime"), runs=[asdict(each) for each in results])


def _compare_fleets(run: Run, folder: Path) -> Result:
    pictures = SiteSet.read(run.data)
    odd = run.seed % len(pictures.sites)
    others = tuple(at for at in range(len(pictures.sites)) if at != odd)
    accuracies = dict[str, list[float]]()
    for kind, slow in {"equal": (), "slow": (odd,), "fast": others}.items():
        models = SiteModels(replace(run, slow=slow), pictures, folder)
        accuracies[kind] = list(_site_accuracies(models, pictures))
        console.print(f"{run.data.name}, seed {run.seed}, {kind}: {np.round(accuracies[kind], 1)}")
    return Result(run.data.name, run.seed, odd, accuracies)


def _site_accuracies(models: SiteModels, pictures: SiteSet) -> Iterator[float]:
    for site in pictures.sites:
        all_labels = Trial(site.train_N, np.empty(0, np.int64), site.test_M)
        _, own = models.scores(site, all_labels, pictures.sites)
        yield own.accuracy


def _figures_of_set(name: str, results: Sequence[Result]) -> Iterator[Figure]:
    def at_all_sites(kind: str) -> dict[str, float]:
        return {f"seed{each.seed}": fmean(each.accuracies[kind]) for each in results}

    def at_odd_site(kind: str) -> dict[str, float]:
        return {f"seed{each.seed}": each.accuracies[kind][each.odd] for each in results}

    yield averaged(f"{name}.equal", list(at_all_sites("equal").values()), "%")
    for kind in UNEQUAL:
        yield paired(f"{name}.{kind}", at_all_sites(kind), at_all_sites("equal"), "all sites, minus equal work")
        yield paired(f"{name}.{kind}.there", at_odd_site(kind), at_odd_site("equal"), "that site, minus equal work")
