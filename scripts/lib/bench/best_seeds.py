"""How much the result of `bitfleet learn --best` depends on chance, before and after its last run on all pictures."""

from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager
from itertools import groupby
from pathlib import Path
from statistics import fmean
from typing import Final, NamedTuple
from unittest.mock import patch

from evidence import Figure, averaged, measured

import bitfleet
from bench.harness import console
from bitfleet.common.terminal import shown

NETWORK: Final = "mobilenetv2"
"""The one that the whole search fine-tunes. The comparison of networks does not depend on the seed."""


class SeededRun(NamedTuple):
    """Test accuracies in percent. They are all equal if validation has rejected the fine-tuning."""

    data: str
    seed: int
    pretrained: float
    before: float
    after: float
    validation: float | None


def training_seed(seed: int) -> AbstractContextManager[object]:
    """Vary the randomness of `learn`, which follows from the name of its device."""
    return patch("bitfleet.simulation.local.lone_device.DEFAULT_NAME", f"seed-{seed}")


def run_with_seed(data: Path, seed: int) -> SeededRun:
    leaders = list[bitfleet.Model]()
    with training_seed(seed):
        model = bitfleet.learn(data / "train", best=True, network=NETWORK, minutes=120, on_model=leaders.append)
    accuracies = [100 * leader.evaluate(data).accuracy for leader in leaders]
    pretrained, before, after, *_ = *accuracies, accuracies[-1], accuracies[-1]
    validation = next(tried.validation for tried in model.networks if tried.chosen)
    console.print(shown(f"{data.name}, seed {seed}: {pretrained:.1f}, {before:.1f} and {after:.1f} %"))
    return SeededRun(data.name, seed, pretrained, before, after, validation)


def spread_figures(runs: Sequence[SeededRun]) -> Iterator[Figure]:
    for data, group in groupby(runs, lambda run: run.data):
        of_set = list(group)
        yield averaged(f"{data}.before", [run.before for run in of_set], "%", note="without the last run")
        yield averaged(f"{data}.after", [run.after for run in of_set], "%")
    yield measured("mean.before", fmean(run.before for run in runs), "%", note="without the last run", digits=2)
    yield measured("mean.after", fmean(run.after for run in runs), "%", digits=2)
