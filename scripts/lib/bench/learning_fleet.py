"""One fleet of `scripts/bench/learning`: the pretrained simulator, with its devices in this process."""

import shutil
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import pairwise
from math import sqrt
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final, NamedTuple

from onnx import load_from_string
from sqlalchemy import select
from sqlalchemy.orm import Session

from bench import learning_runs
from bench.learning_pictures import deal, score
from bench.learning_runs import Outcome, Run, Score
from bitfleet.aggregator import config
from bitfleet.aggregator.jobs.pretrained import cache
from bitfleet.aggregator.jobs.pretrained.network import resized_network
from bitfleet.aggregator.models import scores
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage import tables
from bitfleet.aggregator.storage.tables import Round
from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.test_split import open_training, state_of_tests
from bitfleet.edge.inference.classifier import feature_cache
from bitfleet.edge.storage.files import CAMERA_FOLDER
from bitfleet.export.blas import one_thread
from bitfleet.learning import birth_of
from bitfleet.model import Model
from bitfleet.protocol import networks
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.classifier.gain import SCORE_SPREAD
from bitfleet.protocol.wire.messages import Cost, EnergySource, Offer
from bitfleet.protocol.wire.tasks import is_tuning, update_architecture
from bitfleet.provisioning import source
from bitfleet.simulation.fine_tuning import Fleet
from bitfleet.simulation.local.in_process import Aggregator
from bitfleet.simulation.local.lone_device import LoneDevice
from bitfleet.simulation.local.photo_fleet import Photographs
from bitfleet.simulation.local.steps import Steps

METERED_MB: Final = 10_000.0
"""A month's limit that is too high to affect the choice of rungs."""
LATENCY_MS: Final = 100.0
SLOW_LATENCY_MS: Final = 5 * LATENCY_MS
_HEAD_BYTES: Final = len(feature_cache.MAGIC) + 32


def outcome_of(folder: Path, run: Run) -> Outcome:
    """Play a run, unless the folder has its outcome."""
    outcome = learning_runs.load(folder, run)
    if outcome is None:
        outcome = play(run, folder)
        learning_runs.save(folder, run, outcome)
    return outcome


def play(run: Run, shared: Path) -> Outcome:
    """Run a fleet until it has finished the run's rungs, and test their files before and after training.

    The folder `shared` passes the features of untrained networks on to later runs.
    """
    features = _features_folder(run, shared)
    outcome = Outcome(source.commit())
    with one_thread(), TemporaryDirectory(prefix="bitfleet-bench-") as name:
        folder = Path(name)
        with closing(Aggregator(_settings(run, folder))) as fleet:
            devices = _joined(run, fleet, folder)
            for each in devices:
                (folder / each / CAMERA_FOLDER).symlink_to(features)
            first = next(iter(devices.values()))
            for offers in _rounds(fleet, devices, outcome):
                if any(map(is_tuning, offers.values())):
                    if not _is_for(run, fleet):
                        break
                    if not outcome.passes:
                        _share_features(folder, features)
                    outcome.before = _tested(run, fleet, first, outcome.before)
                    if all((made := first.made(rung)) and made[0].trained for rung in run.rungs):
                        outcome.after_first = _tested(run, fleet, first, outcome.after_first)
            if not outcome.passes:
                _share_features(folder, features)
            outcome.after = _tested(run, fleet, first, {})
            outcome.before = outcome.after | outcome.before
            if made := first.made(run.rungs[0]):
                onnx = fleet.blobs.get(made[1].digest)
                outcome.turns = _turns_in(onnx)
                if not run.trains and run.alone is None:
                    write_atomic(learning_runs.model_file(shared, run), onnx)
            with fleet.context.store.reading() as session:
                outcome.held_back_losses = {rung: _held_back_losses(session, rung) for rung in run.rungs}
                notes = session.execute(select(Round.ending, Round.note).order_by(Round.number)).all()
            outcome.notes = [note for ending, note in notes if ending or "model-labelled" in note]
    return outcome


class FleetModel(NamedTuple):
    """A rung's file, its held-out classifiers, and its figure."""

    onnx: bytes
    held_out: bytes
    accuracy: ModelAccuracy | None


def model_of_fleet(run: Run, photographs: Sequence[Photographs], shared: Path) -> FleetModel | None:
    """Run a fleet whose devices have these pictures, and return the run's first rung, if it is made."""
    features = _features_folder(run, shared)
    with one_thread(), TemporaryDirectory(prefix="bitfleet-bench-") as name:
        folder = Path(name)
        with closing(Aggregator(_settings(run, folder))) as fleet:
            devices = {}
            for index, own in enumerate(photographs):
                _copy(own, folder / f"device-{index}" / "pictures")
                devices[f"device-{index}"] = _device(run, fleet, folder, index)
                (folder / f"device-{index}" / CAMERA_FOLDER).symlink_to(features)
            is_training = False
            for offers in _rounds(fleet, devices, Outcome("")):
                if any(map(is_tuning, offers.values())):
                    if not _is_for(run, fleet):
                        break
                    if not is_training:
                        _share_features(folder, features)
                    is_training = True
            made = fleet.made(run.rungs[0])
            if made is None:
                return None
            version, file = made
            accuracy = scores.validated_accuracy(version)
            return FleetModel(fleet.blobs.get(file.digest), fleet.blobs.get(version.held_out), accuracy)


def _copy(photographs: Photographs, folder: Path) -> None:
    """The files keep their names and times, from which a device learns their days."""
    for label, files in photographs.items():
        (folder / label).mkdir(parents=True)
        for file in files:
            shutil.copy2(file, folder / label)


def _features_folder(run: Run, shared: Path) -> Path:
    folder = shared.resolve() / f"features-{cache.key_of()[:12]}" / run.data.name
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _turns_in(onnx: bytes) -> dict[str, int]:
    facts = {each.key: each.value for each in load_from_string(onnx).metadata_props}
    return dict(zip(Model(onnx).classes, flips.in_facts(facts), strict=False))


def _share_features(folder: Path, features: Path) -> None:
    """Join the devices' caches. Later devices take these for their camera's, and find pictures by their pixels."""
    for name in {file.name for file in folder.glob(f"*/work/*{feature_cache.SUFFIX}")}:
        first, *others = (file.read_bytes() for file in folder.glob(f"*/work/{name}"))
        joined = b"".join([first, *(each[_HEAD_BYTES:] for each in others)])
        file = features / name
        if not file.exists() or file.stat().st_size < len(joined):
            write_atomic(file, joined)


def _held_back_losses(session: Session, rung: str) -> list[float]:
    """Return what each released training of a rung has lost on the validation pictures, in standard errors."""
    rows = session.scalars(select(tables.Model).filter_by(released=True).order_by(tables.Model.version))
    measured = (row for row in rows if rung in row.precisions and row.scores)
    by_backbone = {row.backbone: scores.total(scores.of_version(row)) for row in measured}
    return [
        (before.validation_score - after.validation_score) * sqrt(after.held_back) / SCORE_SPREAD
        for before, after in pairwise(each for each in by_backbone.values() if each.held_back)
    ]


def _settings(run: Run, folder: Path) -> config.Config:
    job = {"gather_s": 0.0, "training_share": float(run.trains), "classifier": "solved", "seed": run.seed}
    rungs = {"precisions": list(dict.fromkeys([str(TOP), *run.rungs]))}
    start = resized_network(folder / "start", run.pixels) if run.pixels else run.start
    given = {"state_dir": folder / "state", "start": start, "job": job | rungs | dict(run.job)}
    return config.load(environment={}, overrides=given)


def _joined(run: Run, fleet: Aggregator, folder: Path) -> dict[str, LoneDevice]:
    """Divide the pictures among the devices, which want the run's rungs in turn."""
    devices = {}
    for index in range(run.devices) if run.alone is None else [run.alone]:
        deal(run, index, folder / f"device-{index}" / "pictures")
        devices[f"device-{index}"] = _device(run, fleet, folder, index)
    return devices


def _device(run: Run, fleet: Aggregator, folder: Path, index: int) -> LoneDevice:
    """Add a device whose pictures are in place."""
    name = f"device-{index}"
    data = folder / name / "pictures"
    (work := folder / name / "work").mkdir()
    latency_ms = SLOW_LATENCY_MS if index in run.slow else LATENCY_MS
    costs = tuple(Cost(str(each), latency_ms, 1, EnergySource.MODELLED) for each in fleet.context.job.precisions)
    birth = replace(birth_of(data), costs=costs, metered_mb_per_month=METERED_MB if index < run.metered else 0.0)
    birth = replace(birth, test_source=state_of_tests(data, open_training(data)))
    device = LoneDevice(fleet, data, work, birth, lambda _: None, name)
    device.want(run.rungs[index % len(run.rungs)])
    return device


def _is_for(run: Run, fleet: Aggregator) -> bool:
    """Whether the open round trains one of the run's rungs. Devices that a rung is too poor for train the top too."""
    with fleet.context.store.reading() as session:
        terms = terms_of(session.scalars(select(Round).order_by(Round.number.desc()).limit(1)).one())
    return not {terms.rung, *terms.rungs}.isdisjoint(run.rungs)


def _rounds(fleet: Aggregator, devices: Mapping[str, LoneDevice], outcome: Outcome) -> Iterator[Mapping[str, Offer]]:
    """Run the simulator's rounds, with devices that have real folders, and add their costs to `outcome`."""

    def work(offers: Mapping[str, Offer]) -> int:
        return sum(_work(devices[name], offer, outcome) for name, offer in offers.items())

    began_s = time.process_time()
    for offers in Fleet(fleet, work, Steps(None)).rounds(once=False):
        if outcome.passes:
            outcome.fleet_cpu_s += time.process_time() - began_s
        yield offers
        began_s = time.process_time()
    if outcome.passes:
        outcome.fleet_cpu_s += time.process_time() - began_s


def _work(device: LoneDevice, offer: Offer, outcome: Outcome) -> int:
    began_s = time.process_time()
    payload_bytes = device.work(offer, threads=1)
    if is_tuning(offer):
        outcome.cpu_s += time.process_time() - began_s
        outcome.passes += offer.most_steps * offer.batch
        outcome.payload_bytes += payload_bytes
        outcome.step_bytes += offer.newest.payload_bytes if offer.newest.before else 0
        bits = 8 * payload_bytes / networks.parse(update_architecture(offer)).parameters
        outcome.bits_per_weight = max(outcome.bits_per_weight, bits)
    return payload_bytes


def _tested(run: Run, fleet: Aggregator, device: LoneDevice, known: dict[str, Score]) -> dict[str, Score]:
    """Add the score of each released rung that is not `known` yet."""
    found = dict(known)
    for rung in run.rungs:
        if rung not in found and (made := device.made(rung)):
            found[rung] = score(run, Model(fleet.blobs.get(made[1].digest)))
    return found
