"""The young fleets of `scripts/bench/claims --groups`: three devices with a few days or objects each."""

import random
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from shutil import copyfile
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Final

import numpy as np
from bitfleet.learning import birth_of
from bitfleet.local.in_process import Aggregator
from bitfleet.local.lone_device import LoneDevice
from bitfleet.local.photo_fleet import found_in
from bitfleet.machine.evidence import Figure, at_least, at_most, measured
from bitfleet.model import Model
from pydantic import TypeAdapter

from aggregator import config
from aggregator.settings.job import TOP
from edge.data.groups import groups_of
from edge.data.load import open_source
from edge.storage.files import write_atomic
from export.blas import one_thread
from protocol.classifier.accuracy import Claim
from protocol.wire.messages import Cost, EnergySource, HeldBack
from protocol.wire.tasks import is_tuning

DEVICES: Final = 3
RUNG: Final = "W4A4@96"
MOST_PICTURES: Final = 50
"""Of one day or object."""
MOST_ERROR: Final = at_most(8)
LEAST_WITHIN: Final = at_least(80)

Share = dict[str, Path]
"""A device's pictures, by their paths in its folder."""


@dataclass(frozen=True)
class Run:
    """A fleet whose devices have `groups` days or objects each."""

    data: Path
    groups: int
    seed: int
    trains: bool

    def __str__(self) -> str:
        return f"{self.data.name}-{self.groups}-{self.seed}{'-trained' if self.trains else ''}"


@dataclass(frozen=True)
class Check:
    """What a fleet says about a model, if anything, and its accuracy on the test pictures of its classes."""

    claim: Claim | None
    tested: float

    def __str__(self) -> str:
        says = f"{self.claim.accuracy:.0%}, {self.claim}" if self.claim else "not known yet"
        return f"says {says}; gets {self.tested:.0%}"


Checks = dict[str, Check]
"""`before` fine-tuning, and `after` it if the fleet has released a fine-tuned model."""
_CHECKS: Final = TypeAdapter(Checks)


def checks_of(run: Run, kept: Path) -> Checks:
    """Play a fleet, unless its result is in the folder `kept`. Empty if the set has too few days or objects."""
    file = kept / f"{run}.json"
    if not file.exists():
        shares = deal(run)
        with one_thread(), TemporaryDirectory(prefix="bitfleet-bench-") as folder:
            found = play(run, shares, Path(folder)) if shares else {}
        kept.mkdir(parents=True, exist_ok=True)
        write_atomic(file, _CHECKS.dump_json(found))
    return _CHECKS.validate_json(file.read_bytes())


def deal(run: Run) -> list[Share]:
    """Draw from the largest groups, twice as many as are needed. Many days have only a picture or two."""
    paths = [path for files in found_in(run.data / "train").values() for path in files]
    found = groups_of(paths, np.unique([path.parent.name for path in paths], return_inverse=True)[1])
    needed = DEVICES * run.groups
    largest = np.argsort(-np.bincount(found.groups_N), kind="stable")[: 2 * needed].tolist()
    if not found.held_back or len(largest) < needed:
        return []
    rng = random.Random(run.seed)
    word = "day" if found.held_back == HeldBack.DAYS else "object"
    shares = [Share() for _ in range(DEVICES)]
    for place, group in enumerate(rng.sample(largest, needed)):
        numbers = np.flatnonzero(found.groups_N == group).tolist()
        for number in rng.sample(numbers, min(MOST_PICTURES, len(numbers))):
            path = paths[number]
            shares[place % DEVICES][f"{path.parent.name}/{word}{place:02}_{number}{path.suffix}"] = path
    return shares


def play(run: Run, shares: Sequence[Share], folder: Path) -> Checks:
    job = {"gather_s": 0.0, "training_share": float(run.trains), "seed": run.seed, "precisions": [str(TOP), RUNG]}
    settings = config.load(environment={}, overrides={"state_dir": folder / "state", "job": job})
    checks = Checks()
    with closing(Aggregator(settings)) as fleet:
        joined = (_joined(run, fleet, folder / f"device-{at}", share) for at, share in enumerate(shares))
        devices = {device.name: device for device in joined}
        for offers in fleet.rounds(devices):
            if tuning := next(filter(is_tuning, offers.values()), None):
                if tuning.precision == str(TOP):
                    break
                checks = checks or _check(run, fleet, devices)
        return checks | _check(run, fleet, devices)


def _joined(run: Run, fleet: Aggregator, folder: Path, share: Share) -> LoneDevice:
    data = folder / "pictures"
    for name, path in share.items():
        (data / name).parent.mkdir(parents=True, exist_ok=True)
        copyfile(path, data / name)
    (folder / "work").mkdir()
    source = open_source(data)
    birth = replace(
        birth_of(run.data / "train"),  # the device itself may have only one class
        samples=len(share),
        classes=tuple(source.class_names),
        source=source.state(None),
        costs=tuple(Cost(rung, 1, 1, EnergySource.MODELLED) for rung in (str(TOP), RUNG)),
    )
    device = LoneDevice(fleet, data, folder / "work", birth, lambda _: None, folder.name)
    device.want(RUNG)
    return device


def _check(run: Run, fleet: Aggregator, devices: Mapping[str, LoneDevice]) -> Checks:
    made = next(iter(devices.values())).made(RUNG)
    if made is None:
        return {}
    version, file = made
    *_, evaluation = (device.evaluate(version, file) for device in devices.values())
    tested = Model(fleet.blobs.get(file.digest)).evaluate(run.data / "test").accuracy
    return {"after" if version.trained else "before": Check(evaluation.claim if evaluation else None, tested)}


def figures(outcomes: Mapping[Run, Checks]) -> Iterator[Figure]:
    for groups in sorted({run.groups for run in outcomes}):
        for when in ("before", "after"):
            checks = [each[when] for run, each in outcomes.items() if run.groups == groups and when in each]
            if checks:
                yield from _summary(f"{groups}.{when}.", checks)
    yield from _summary("", [check for each in outcomes.values() for check in each.values()])


def _summary(prefix: str, checks: Sequence[Check]) -> Iterator[Figure]:
    """Only the figures of all runs, which have no `prefix`, have limits."""
    stated = [(each.claim, each.tested) for each in checks if each.claim]
    yield measured(f"{prefix}stated", len(stated), "models", note="have a stated range", of=len(checks))
    if stated:
        within = 100 * fmean(claim.range[0] <= tested <= claim.range[1] for claim, tested in stated)
        note = "of the ranges hold the result on the test pictures"
        yield measured(f"{prefix}within", within, "%", None if prefix else LEAST_WITHIN, note, digits=1)
        errors = [100 * (claim.accuracy - tested) for claim, tested in stated]
        error = fmean(map(abs, errors))
        yield measured(f"{prefix}error", error, "points", None if prefix else MOST_ERROR, "mean absolute", digits=1)
        yield measured(f"{prefix}bias", fmean(errors), "points", note="mean of estimate minus test", digits=1)
