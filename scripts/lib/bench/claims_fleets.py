"""The fleets of `scripts/bench/claims --groups`: three devices with a few days or objects each.

Another checkout plays a fleet by running this file, so it uses only what release 9ae72210 has too.
"""

import random
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from pathlib import Path
from shutil import copyfile
from tempfile import TemporaryDirectory
from typing import Any, Final

import numpy as np
from bitfleet.learning import birth_of
from bitfleet.local.in_process import Aggregator
from bitfleet.local.lone_device import LoneDevice
from bitfleet.local.photo_fleet import found_in
from bitfleet.model import Model
from pydantic import TypeAdapter

from aggregator import config
from aggregator.api.models import evaluation_view
from aggregator.ladder.training import history
from aggregator.models import exports, versions
from aggregator.settings.job import TOP
from edge.data.groups import groups_of
from edge.data.load import open_source
from edge.storage.files import write_atomic
from export.blas import one_thread
from protocol.wire.messages import Cost, EnergySource, HeldBack
from protocol.wire.tasks import is_tuning

DEVICES: Final = 3
RUNG: Final = "W4A4@96"
MOST_PICTURES: Final = 50
"""Of one day or object."""
ALL_GROUPS: Final = 0
SAMPLES: Final = 960
"""One fine-tuning run of a third of the default length, so that twenty fleets take less than an hour."""

Share = dict[str, Path]
"""A device's pictures, by their paths in its folder."""


@dataclass(frozen=True)
class Run:
    """A fleet whose devices have `groups` days or objects each, or share `ALL_GROUPS`."""

    data: Path
    groups: int
    seed: int
    trains: bool

    def __str__(self) -> str:
        return f"{self.data.name}-{self.groups}-{self.seed}{'-trained' if self.trains else ''}"


@dataclass(frozen=True)
class Check:
    """What a fleet says about a model, if anything, and its accuracy on the test pictures of its classes."""

    accuracy: float | None
    range: tuple[float, float] | None
    tested: float


@dataclass
class Outcome:
    """One fleet's results.

    Attributes:
        checks: `before` fine-tuning, and `after` it if the fleet has released a fine-tuned model.
        validation: what the API says about the fine-tuning.
        candidate_tested: the fine-tuned model's accuracy on the test pictures, whether or not it was released.
    """

    checks: dict[str, Check] = field(default_factory=dict)
    validation: dict[str, Any] = field(default_factory=dict)
    candidate_tested: float | None = None


_RUN: Final = TypeAdapter(Run)
_OUTCOME: Final = TypeAdapter(Outcome)


def outcome_of(run: Run, kept: Path, checkout: Path | None = None) -> Outcome:
    """Play a fleet, unless its result is in the folder `kept`. Empty if the set has too few days or objects."""
    file = kept / f"{run}.json"
    if not file.exists() and checkout is not None:
        subprocess.run([checkout / ".venv/bin/python", "-P", __file__, _RUN.dump_json(run), kept], check=True)
    if not file.exists():
        shares = deal(run)
        with one_thread(), TemporaryDirectory(prefix="bitfleet-bench-") as folder:
            outcome = play(run, shares, Path(folder)) if shares else Outcome()
        kept.mkdir(parents=True, exist_ok=True)
        write_atomic(file, _OUTCOME.dump_json(outcome))
    return _OUTCOME.validate_json(file.read_bytes())


def deal(run: Run) -> list[Share]:
    """Draw from the largest groups, twice as many as are needed. Many days have only a picture or two."""
    paths = [path for files in found_in(run.data / "train").values() for path in files]
    found = groups_of(paths, np.unique([path.parent.name for path in paths], return_inverse=True)[1])
    needed = DEVICES * run.groups or max(DEVICES, int(found.groups_N.max()) + 1)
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


def play(run: Run, shares: Sequence[Share], folder: Path) -> Outcome:
    job = {"gather_s": 0.0, "training_share": float(run.trains), "seed": run.seed, "precisions": [str(TOP), RUNG]}
    if run.trains:
        job["training_passes"] = SAMPLES
    settings = config.load(environment={}, overrides={"state_dir": folder / "state", "job": job})
    outcome = Outcome()
    with closing(Aggregator(settings)) as fleet:
        joined = (_joined(run, fleet, folder / f"device-{at}", share) for at, share in enumerate(shares))
        devices = {device.name: device for device in joined}
        while offers := fleet.next_offers():
            if tuning := next(filter(is_tuning, offers.values()), None):
                if tuning.precision == str(TOP):
                    break
                outcome.checks = outcome.checks or _check(run, fleet, devices)
            elif outcome.checks and outcome.candidate_tested is None:
                outcome.candidate_tested = _test_candidate(run, fleet)
            for name, offer in offers.items():
                devices[name].work(offer, threads=1)
        outcome.checks |= _check(run, fleet, devices)
        with fleet.context.store.reading() as session:
            results = (result for training in history.recent(session, fleet.context) for result in training.results)
            outcome.validation = next((result.model_dump(mode="json") for result in results), {})
    return outcome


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


def _check(run: Run, fleet: Aggregator, devices: Mapping[str, LoneDevice]) -> dict[str, Check]:
    made = next(iter(devices.values())).made(RUNG)
    if made is None:
        return {}
    version, file = made
    *_, evaluation = (device.evaluate(version, file) for device in devices.values())
    shown = evaluation_view(evaluation)
    tested = _test(run, fleet, file.digest)
    check = Check(shown.accuracy, shown.range, tested) if shown else Check(None, None, tested)
    return {"after" if version.trained else "before": check}


def _test_candidate(run: Run, fleet: Aggregator) -> float | None:
    with fleet.context.store.reading() as session:
        solved = next((row for row in versions.candidates(session) if row.trained and row.held_out), None)
    if solved is None:
        return None
    (file,) = exports.keep_all(fleet.context, solved, [RUNG])
    return _test(run, fleet, file.digest)


def _test(run: Run, fleet: Aggregator, digest: str) -> float:
    return Model(fleet.blobs.get(digest)).evaluate(run.data / "test").accuracy


if __name__ == "__main__":
    outcome_of(_RUN.validate_json(sys.argv[1]), Path(sys.argv[2]))
