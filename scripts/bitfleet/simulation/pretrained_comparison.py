"""Compares presets in pretrained fleets, with plain averaging and with the defaults."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from aggregator.settings import initial_model
from aggregator.settings.job import TOP
from bitfleet.local.steps import Steps
from bitfleet.model import OnProgress
from bitfleet.simulation._fleet_log import FleetResult
from bitfleet.simulation._runs import Run, run_of_fleet
from bitfleet.simulation.comparison import DEFAULT, PLAIN, preset_of
from bitfleet.simulation.fine_tuning import correct, open_fleet
from bitfleet.simulation.kept import digest_of, kept
from edge.data import Dataset
from protocol.model.precision import Precision
from protocol.model.rungs import needs_training

SHARED: Final = (TOP, Precision(4, 8))
"""The ends of the range that one training serves. A third rung would make it longer than the other systems'."""


@dataclass(frozen=True)
class System:
    """One training: the keys of [job] that differ from the defaults, and the rungs that it makes.

    `own_methods` changes with the code of the caller's methods, so that their old results are not used.
    """

    name: str
    settings: Mapping[str, Any]
    rungs: Sequence[Precision] = (TOP,)
    own_methods: str = ""

    @property
    def job(self) -> dict[str, Any]:
        return {**self.settings, "precisions": list(map(str, self.rungs))}


def systems_for(presets: Sequence[str], precisions: Sequence[Precision]) -> Iterator[System]:
    """Yield the baselines and the presets. `precisions` replaces those of presets that quantize."""
    yield System(PLAIN, {"recipe": "fp32", "downlink": "fp32"})
    yield System(DEFAULT, {})
    for name in dict.fromkeys(presets):
        preset = preset_of(name)
        system = System(name, preset.pretrained_job)
        if not preset.precisions:
            yield system
        elif len(preset.precisions) == 1:
            yield from (replace(system, rungs=[each]) for each in precisions or preset.precisions)
        else:
            if together := [each for each in precisions or SHARED if not needs_training(each)]:
                yield replace(system, rungs=together)
            yield from (replace(system, rungs=[each]) for each in precisions if needs_training(each))


@dataclass(frozen=True)
class Comparison:
    """What all fleets have in common. `folder` keeps their results, and `check` raises if an own method has failed."""

    start: Path
    train: Dataset
    test: Dataset
    devices: int
    seeds: Sequence[int]
    threads: int
    folder: Path
    check: Callable[[], None]

    def runs(self, systems: Sequence[System], progress: OnProgress) -> Iterator[Run]:
        inputs = [initial_model.origin_of(self.start), digest_of(self.train, self.test), self.devices]
        inputs.append(self.train.class_names)
        for number, system in enumerate(systems, 1):
            for seed in self.seeds:
                title = f"{system.name} ({number} of {len(systems)}), seed {seed}"
                play = partial(self._play, system, seed, titled(title, progress))
                yield run_of_fleet(system.name, seed, kept(self.folder, [*inputs, system, seed], FleetResult, play))

    def _play(self, system: System, seed: int, steps: Steps) -> FleetResult:
        rungs = system.job["precisions"]
        job = system.job | {"seed": seed}
        with open_fleet(self.start, job, self.train, steps, devices=self.devices, threads=self.threads) as fleet:
            fleet.train(rungs, self.check)
            steps.begin("testing")
            fleet.log.test_new_versions(lambda file, _: float(correct(file, self.test).mean()))
            return fleet.log.result(rungs, len(self.train.class_names))


def titled(title: str, progress: OnProgress) -> Steps:
    return Steps(lambda step, fraction: progress(f"{title}: {step}", fraction))
