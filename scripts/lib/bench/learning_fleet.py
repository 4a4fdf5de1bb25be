"""One fleet of `scripts/bench/learning`: the real aggregator and the agents' tasks, in this process."""

import random
import time
from collections.abc import Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from itertools import pairwise
from math import sqrt
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from bitfleet.demo.ladder_fleet import resized_network
from bitfleet.learning import birth_of
from bitfleet.local.in_process import Aggregator
from bitfleet.local.lone_device import LoneDevice
from bitfleet.local.photo_fleet import Photographs, found_in, link
from bitfleet.model import Model
from sqlalchemy import select
from sqlalchemy.orm import Session

from aggregator import config
from aggregator.models import scores
from aggregator.policy.candidates import SCORE_SPREAD
from aggregator.settings.job import TOP
from aggregator.storage import tables
from aggregator.storage.tables import Round
from aggregator.tasks.planning import terms_of
from export.blas import one_thread
from protocol import networks
from protocol.wire.messages import Cost, EnergySource, Offer
from protocol.wire.tasks import is_tuning

CASES: Final = ("even", "disjoint", "wrong-labels", "unbalanced", "unlabelled")
WRONG_SHARE: Final = 0.1
FEW: Final = 10
"""The pictures that every second class keeps in the case `unbalanced`."""


@dataclass(frozen=True, eq=False)
class Run:
    """A fleet on a set of pictures. The fields are the benchmark's options, and 0 or None means the default."""

    data: Path
    rungs: Sequence[str]
    case: str = "even"
    seed: int = 0
    devices: int = 3
    per_class: int = 0
    split: str = "test"
    start: Path | None = None
    pixels: int = 0
    job: Mapping[str, Any] = field(default_factory=dict)
    first: str = ""

    @property
    def is_default(self) -> bool:
        return vars(self) == vars(Run(self.data, self.rungs, seed=self.seed, first=self.first))


@dataclass
class Outcome:
    """The percent right by rung, and what all devices together have spent on training."""

    before: dict[str, float] = field(default_factory=dict)
    after: dict[str, float] = field(default_factory=dict)
    held_back_losses: dict[str, list[float]] = field(default_factory=dict)
    passes: int = 0
    cpu_s: float = 0.0
    payload_bytes: int = 0
    bits_per_weight: float = 0.0
    notes: list[str] = field(default_factory=list)


def photographs_of(run: Run) -> dict[str, list[Path]]:
    """Return the labelled pictures of a run by class, in an order that follows from its seed."""
    rng = random.Random(run.seed)
    found = found_in(run.data / "train")
    for at, (name, files) in enumerate(found.items()):
        most = FEW if run.case == "unbalanced" and at % 2 else run.per_class or len(files)
        found[name] = rng.sample(files, min(most, len(files)))
    if run.case != "wrong-labels":
        return found
    relabelled = {name: list[Path]() for name in found}
    for name, files in found.items():
        others = [each for each in found if each != name]
        for file in files:
            relabelled[rng.choice(others) if rng.random() < WRONG_SHARE else name].append(file)
    return relabelled


def disjoint(photographs: Photographs, index: int, devices: int) -> Photographs:
    """Return a device's classes. If there are fewer than devices, those that get the same class share its pictures."""
    names = list(photographs)
    if len(names) >= devices:
        return {name: photographs[name] for name in names[index::devices]}
    name = names[index % len(names)]
    owners = range(index % len(names), devices, len(names))
    return {name: photographs[name][owners.index(index) :: len(owners)]}


def play(run: Run) -> Outcome:
    """Run a fleet until it has finished the run's rungs, and test their files before and after training."""
    outcome = Outcome()
    with one_thread(), TemporaryDirectory(prefix="bitfleet-bench-") as name:
        folder = Path(name)
        with closing(Aggregator(_settings(run, folder))) as fleet:
            devices = _joined(run, fleet, folder)
            first = next(iter(devices.values()))
            if run.first:
                _finish_first(run, fleet, devices)
            while offers := fleet.next_offers():
                if any(map(is_tuning, offers.values())):
                    if not _is_for(run, fleet):
                        break
                    outcome.before = _tested(run, fleet, first, outcome.before)
                for each, offer in offers.items():
                    _work(devices[each], offer, outcome)
            outcome.after = _tested(run, fleet, first, {})
            outcome.before = outcome.after | outcome.before
            with fleet.context.store.reading() as session:
                outcome.held_back_losses = {rung: _held_back_losses(session, rung) for rung in run.rungs}
                notes = session.execute(select(Round.ending, Round.note).order_by(Round.number)).all()
            outcome.notes = [note for ending, note in notes if ending or "model-labelled" in note]
    return outcome


def _finish_first(run: Run, fleet: Aggregator, devices: Mapping[str, LoneDevice]) -> None:
    """Train the rung that comes first, which is not counted, and then ask for the others."""
    while offers := fleet.next_offers():
        for name, offer in offers.items():
            devices[name].work(offer, threads=1)
    for device, rung in zip(devices.values(), run.rungs, strict=False):
        device.want(rung)


def _held_back_losses(session: Session, rung: str) -> list[float]:
    """Return what each released training of a rung has lost on the held-back pictures, in standard errors."""
    rows = session.scalars(select(tables.Model).filter_by(released=True).order_by(tables.Model.version))
    by_backbone = {row.backbone: scores.total(row) for row in rows if rung in row.precisions}
    return [
        (before.merit / before.held_back - after.merit / after.held_back) * sqrt(after.held_back) / SCORE_SPREAD
        for before, after in pairwise(each for each in by_backbone.values() if each.held_back)
    ]


def _settings(run: Run, folder: Path) -> config.Config:
    job = {"gather_s": 0.0, "training_share": 1.0, "classifier": "solved", "seed": run.seed}
    rungs = {"precisions": list(dict.fromkeys([str(TOP), run.first or str(TOP), *run.rungs]))}
    start = resized_network(folder / "start", run.pixels) if run.pixels else run.start
    given = {"state_dir": folder / "state", "start": start, "job": job | rungs | dict(run.job)}
    return config.load(environment={}, overrides=given)


def _joined(run: Run, fleet: Aggregator, folder: Path) -> dict[str, LoneDevice]:
    """Divide the pictures among the devices, which want the run's rungs in turn."""
    photographs = photographs_of(run)
    unlabelled = sorted((run.data / "more").glob("*/*")) if run.case == "unlabelled" else []
    costs = tuple(Cost(str(each), 1, 1, EnergySource.MODELLED) for each in fleet.context.job.precisions)
    devices = {}
    for index in range(run.devices):
        name = f"device-{index}"
        own: Photographs = {label: files[index :: run.devices] for label, files in photographs.items()}
        data = folder / name / "pictures"
        link(data, disjoint(photographs, index, run.devices) if run.case == "disjoint" else own)
        link(data, {"unlabelled": unlabelled[index :: run.devices]} if unlabelled else {})
        (work := folder / name / "work").mkdir()
        devices[name] = LoneDevice(fleet, data, work, replace(birth_of(data), costs=costs), lambda _: None, name)
        devices[name].want(run.first or run.rungs[index % len(run.rungs)])
    return devices


def _is_for(run: Run, fleet: Aggregator) -> bool:
    """Whether the open round trains one of the run's rungs. Devices that a rung is too poor for train the top too."""
    with fleet.context.store.reading() as session:
        terms = terms_of(session.scalars(select(Round).order_by(Round.number.desc()).limit(1)).one())
    return not {terms.rung, *terms.rungs}.isdisjoint(run.rungs)


def _work(device: LoneDevice, offer: Offer, outcome: Outcome) -> None:
    began_s = time.process_time()
    payload_bytes = device.work(offer, threads=1)
    if is_tuning(offer):
        outcome.cpu_s += time.process_time() - began_s
        outcome.passes += offer.most_steps * offer.batch
        outcome.payload_bytes += payload_bytes
        bits = 8 * payload_bytes / networks.parse(offer.architecture).parameters
        outcome.bits_per_weight = max(outcome.bits_per_weight, bits)


def _tested(run: Run, fleet: Aggregator, device: LoneDevice, known: dict[str, float]) -> dict[str, float]:
    """Add the percent right of each released rung that is not `known` yet. The answer `unknown` counts as wrong."""
    found = dict(known)
    for rung in run.rungs:
        if rung not in found and (made := device.made(rung)):
            model = Model(fleet.blobs.get(made[1].digest))
            found[rung] = 100 * model.evaluate(run.data / run.split).accuracy
    return found
