"""The same federated job on Flower and on bitfleet: same network, pictures, processes, rounds and trainer.

    scripts/bench/flower                        4 devices, a ResNet18 at one-eighth width, 20 rounds, 3 seeds
    scripts/bench/flower --quick                2 devices, digits, 3 rounds
    scripts/bench/flower --json docs/results/bench/flower.json

Flower runs its gRPC server and one client per device (`start_server`, `start_client`: one server process, less than its
SuperLink needs), with float32 in both directions; its clients train with our trainer in a separate process, as our
agent does. On our side the aggregator, its Mosquitto and the agents run as installed, with one bit per weight up and
eight down. Every tenth model and the last become an ONNX file that all devices fetch and run (`export_every`); Flower's
devices get none.

The two take turns, a round each, so that other load affects both; the one that waits is stopped (`turns`). Bytes are
those of payloads. Medians leave out the first round, in which all processes load PyTorch. Accuracy is that of the
models of the last ten rounds, calibrated, in float32, on test pictures. A seed determines the initial weights, the
partition of the pictures and their order.

The time of a round is also measured with a ResNet18 of full width, 11 million parameters, on fewer pictures; both
fleets together then need 14 GB of memory. With an eighth of the width, a round costs little besides training, mostly
for what Flower does not do: updates and models are checked and on disk before they are used.

The cost of a server is measured with the same network and 20 devices that do not train, as one machine cannot train
that many. Flower's clients echo the model, and ours send noise through the real codec. Our CPU time includes the broker
and the service, which exports and checks an ONNX model in every round.
"""

import json
import sqlite3
import sys
from argparse import Namespace
from collections.abc import Iterator, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass, replace
from functools import cached_property, partial
from itertools import pairwise
from pathlib import Path
from statistics import mean, median
from typing import Any, Final

import numpy as np
import psutil
from evidence import Figure, at_least, at_most, averaged, measured
from flower.fleet import play
from virtual.local_fleet import LocalFleet

from bench.harness import console, finish, limited, options, scratch
from bench.turns import Player, take_turns
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.storage.state_dir import DATABASE
from bitfleet.datasets import Dataset, load
from bitfleet.edge.training.reference.trainer import train
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.costs.energy import MOMENT_PICTURES
from bitfleet.protocol.model.architecture import MOMENTS, Tensors
from bitfleet.protocol.model.precision import FP32
from bitfleet.simulation.local.processes import cpu_s
from bitfleet.simulation.samples import FASHION_MNIST, SHAPE, Fleet, gather

LAST: Final = 10
TEST_PICTURES: Final = 4000
RECIPE: Final = "eden:1"
DOWNLINK: Final = "uniform:8"
BATCH = 32
LEARNING_RATE = 0.1
DECAY = 0.9
WHOLE_PICTURES: Final = 100
"""Pictures per device for the full-width network."""
WHOLE_ROUNDS: Final = 6
EXPORT_EVERY: Final = 10
"""Model versions between two exports, while devices train."""
IDLE_DEVICES: Final = 20
"""Devices that do not train."""


@dataclass(frozen=True)
class Job:
    """The job that both frameworks run."""

    seed: int
    architecture: str
    devices: int
    rounds: int
    epochs: int
    fleet: Fleet
    test: Dataset
    timeout_s: float


@dataclass(frozen=True)
class Result:
    """One framework's result. The first round is not timed. `last` holds the models of its last rounds."""

    job: Job
    round_s: list[float]
    cpu_s: list[float]
    up_bytes: list[int]
    last: list[Tensors]

    @cached_property
    def accuracy(self) -> float:
        """The mean accuracy of the last rounds."""
        return mean(_accuracy(self.job, each) for each in self.last)


def main() -> None:
    arguments = _arguments()
    runs = list[tuple[Result, Result]]()
    folder = scratch()
    for seed in range(1 if arguments.quick else arguments.seeds):
        job = _job(arguments, seed)
        with console.status(f"Flower and bitfleet, seed {seed}"):
            theirs, ours = _in_turns(job, folder / str(seed))
        for who, ran in (("Flower", theirs), ("bitfleet", ours)):
            console.print(f"{who}: {median(ran.round_s):.1f} s per round, accuracy {ran.accuracy:.4f}")
        runs.append((theirs, ours))
    whole = job if arguments.quick else _whole(job)
    with console.status("a network of full width"):
        slow = _in_turns(whole, folder / "whole")
    idle = replace(job, devices=2, rounds=3) if arguments.quick else replace(whole, devices=IDLE_DEVICES)
    with console.status("measuring the servers"):
        server = _server(idle, folder)
    figures = [*_figures(job, runs), _wall("whole.round.wall", [slow]), server]
    finish(arguments, limited(figures, arguments), ("numpy", "torch", "sqlalchemy"))


def _job(arguments: Namespace, seed: int) -> Job:
    quick = arguments.quick
    devices, rounds = (2, 3) if quick else (arguments.devices, arguments.rounds)
    source = "digits" if quick or not FASHION_MNIST.is_dir() else "fashion-mnist"
    fleet = gather(source, devices, alpha=100.0, seed=seed)
    test = Dataset(fleet.held_out_NCHW, fleet.held_out_N, fleet.class_names)
    if source == "fashion-mnist":
        whole = load(FASHION_MNIST, input_shape=SHAPE)
        test = Dataset(whole.pictures_NCHW[-TEST_PICTURES:], whole.labels_N[-TEST_PICTURES:], whole.class_names)
    return Job(
        seed=seed,
        architecture=_resnet18(0.0625 if quick else arguments.width),
        devices=devices,
        rounds=rounds,
        epochs=arguments.epochs,
        fleet=fleet,
        test=test,
        timeout_s=arguments.patience,
    )


def _whole(job: Job) -> Job:
    """Return the same job with a full-width network, few pictures and few rounds."""
    fleet = replace(job.fleet, parts=tuple(part_N[:WHOLE_PICTURES] for part_N in job.fleet.parts))
    return replace(job, architecture=_resnet18(1), rounds=WHOLE_ROUNDS, fleet=fleet)


def _resnet18(width: float) -> str:
    return networks.parse(f"resnet18:width={width},stem=3x3,input={'x'.join(map(str, SHAPE))},classes=10").spec


def _in_turns(job: Job, folder: Path) -> tuple[Result, Result]:
    return take_turns(partial(_flower, job, folder / "flower"), partial(_bitfleet, job, folder / "bitfleet"))


# --- Flower ---


def _flower(job: Job, folder: Path, player: Player) -> Result:
    _, files = job.fleet.write(_made(folder))
    tensors = _initial_weights(job.architecture, job.seed)
    plans = [_plan(job, folder, device, file, list(tensors)) for device, file in enumerate(files)]
    reports = play(tensors, job.rounds, plans, folder, player)
    last = [dict(np.load(folder / f"round-{number}.npz")) for number in range(1, job.rounds + 1)[-LAST:]]
    spent_s = _differences([each["cpu_s"] for each in reports])
    return Result(job, player.round_s, spent_s, [each["up_bytes"] for each in reports[1:]], last)


def _plan(job: Job, folder: Path, device: int, file: Path, names: Sequence[str]) -> Path:
    own = _made(folder / f"client-{device}")
    specs = networks.parse(job.architecture).tensors(FP32)
    task = TrainingTask(job.architecture, "fp32", job.epochs, BATCH, LEARNING_RATE, 0, moment_pictures=MOMENT_PICTURES)
    plan = {
        "trainer": [sys.executable, "-m", "bitfleet.edge.training.reference.trainer"],
        "task": {name: value for name, value in asdict(task).items() if name != "seed"},
        "learning_rate_decay": DECAY,
        "device": device,
        "seed": job.seed,
        "data": str(file),
        "folder": str(own),
        "names": list(names),
        "absolute": [spec.name for spec in specs if spec.role in MOMENTS],
    }
    path = own / "plan.json"
    path.write_text(json.dumps(plan))
    return path


# --- bitfleet ---


def _bitfleet(job: Job, folder: Path, player: Player) -> Result:
    with LocalFleet(folder, _settings(job)) as fleet:
        _, files = job.fleet.write(folder)
        for index, file in enumerate(files):
            fleet.start_agent(f"device-{index}", data=str(file))
        player.roots += fleet.children.pids
        spent_s = _watched(fleet, job.rounds, job.timeout_s, player)
        rounds = fleet.api.every("/api/v1/rounds")
        up_bytes = [row["update_bytes"] for row in rounds if row["number"] > 1]
        models = [fleet.api.get(f"/api/v1/models/{version}") for version in range(1, job.rounds + 1)[-LAST:]]
        last = [GlobalModel.from_bytes(fleet.api.blob(model["digest"])).tensors(FP32) for model in models]
    return Result(job, player.round_s, spent_s, up_bytes, last)


def _settings(job: Job) -> dict[str, Any]:
    return {
        **_plain_settings(job),
        "seed": job.seed,
        "epochs": job.epochs,
        "batch": BATCH,
        "learning_rate": LEARNING_RATE,
        "learning_rate_decay": DECAY,
        "export_every": EXPORT_EVERY,
    }


def _plain_settings(job: Job) -> dict[str, Any]:
    return {
        "architecture": job.architecture,
        "rounds": job.rounds,
        "recipe": RECIPE,
        "downlink": DOWNLINK,
        "precisions": ["fp32"],
        "min_devices": job.devices,
        "quorum": 1.0,
        "deadline_s": 3600.0,
    }


def _watched(fleet: LocalFleet, rounds: int, timeout_s: float, player: Player) -> list[float]:
    """Wait for the rounds, record when each ends, and return the CPU seconds that service and broker used in each."""
    service = psutil.Process(fleet.aggregator.pid)
    broker = fleet.broker()
    assert broker is not None, "this bench needs mosquitto"
    spent = list[float]()
    # Use sqlite3 directly: polling twenty times a second through a session would take 1 % of a core from training.
    database = sqlite3.connect(f"{(fleet.state / DATABASE).as_uri()}?mode=ro", uri=True)

    def over() -> bool:
        newer = "SELECT made_at FROM models WHERE version > ? ORDER BY version"
        for (made_at,) in database.execute(newer, (len(spent),)).fetchall():
            spent.append(cpu_s(service) + cpu_s(broker))
            player.over(made_at)
        return len(spent) >= rounds

    with closing(database):
        fleet.until(over, "the rounds end", timeout_s, every_s=0.05)
    return _differences(spent)


# --- devices that train nothing ---


def _server(job: Job, folder: Path) -> Figure:
    initial = _initial_weights(job.architecture, seed=0)
    reports = play(initial, job.rounds, [None] * job.devices, _made(folder / "idle-flower"), Player())
    with LocalFleet(folder / "idle", _plain_settings(job)) as fleet:
        fleet.populate(job.devices, training_s=0.0)
        ours_s = _watched(fleet, job.rounds, 600.0, Player())
    what = f"{job.architecture}, {job.devices} devices that train nothing"
    note = f"CPU seconds per round, broker and ONNX export included; {what}"
    return _ratio("server.cpu", ours_s, _differences([each["cpu_s"] for each in reports]), 0.2, note)


# --- both ---


def _initial_weights(architecture: str, seed: int) -> Tensors:
    """Return the initial weights for both frameworks."""
    return GlobalModel.fresh(architecture, seed).with_profile(FP32).tensors(FP32)


def _accuracy(job: Job, tensors: Tensors) -> float:
    """Return a model's test accuracy in float32, after calibrating it on the devices' pictures.

    The moments that devices measure before encoding their updates do not quite fit the merged model. A job's last round
    corrects that (`calibrate_last`). Here the models of both frameworks get this correction.
    """
    task = TrainingTask(job.architecture, "fp32", 0, BATCH, 0.0, 0, held_out=0.0)
    seen = Dataset(job.fleet.train_NCHW, job.fleet.train_N, job.fleet.class_names)
    found = train(task, tensors, seen, lambda _: None).tensors
    measured = {
        spec.name: found[spec.name] for spec in networks.parse(job.architecture).tensors(FP32) if spec.role in MOMENTS
    }
    judging = replace(task, moment_pictures=0)
    return train(judging, {**tensors, **measured}, job.test, lambda _: None).report.train_accuracy


def _differences(values: Sequence[float]) -> list[float]:
    """Differences between neighbours; the first round, which includes the start, has none."""
    return [after - before for before, after in pairwise(values)]


def _made(folder: Path) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def _figures(job: Job, runs: Sequence[tuple[Result, Result]]) -> Iterator[Figure]:
    theirs, ours = zip(*runs, strict=True)
    what = _describe(job)
    yield _wall("round.wall", runs)
    sent, theirs_sent = ([size for ran in side for size in ran.up_bytes] for side in (ours, theirs))
    yield _ratio("bytes.up", sent, theirs_sent, 1 / 25, f"payload bytes per round; {what}")
    points = [100 * (mine.accuracy - other.accuracy) for other, mine in runs]
    here, there = (f"{100 * mean(ran.accuracy for ran in side):.2f} %" for side in (ours, theirs))
    note = f"{here} here, {there} there, models of the last {min(LAST, job.rounds)} of {job.rounds} rounds; {what}"
    yield averaged("accuracy", points, "points", at_least(-0.5), note)
    note = f"CPU seconds per round of the servers in the same job, where Flower's has little to do; {what}"
    yield _ratio("job.server.cpu", _all(ours, "cpu_s"), _all(theirs, "cpu_s"), None, note)


def _wall(name: str, runs: Sequence[tuple[Result, Result]]) -> Figure:
    theirs, ours = zip(*runs, strict=True)
    note = f"seconds per round, in turns; {_describe(ours[0].job)}"
    return _ratio(name, _all(ours, "round_s"), _all(theirs, "round_s"), 1.0, note)


def _describe(job: Job) -> str:
    pictures = sum(map(len, job.fleet.parts)) // job.devices
    return f"{job.architecture}, {job.devices} devices of {pictures} pictures of {job.fleet.name}"


def _all(side: Sequence[Result], name: str) -> list[float]:
    """The values of all rounds of all seeds."""
    return [value for ran in side for value in getattr(ran, name)]


def _ratio(name: str, ours_X: Sequence[float], theirs_X: Sequence[float], most: float | None, note: str) -> Figure:
    """Divide our median by Flower's."""
    ours = median(ours_X)
    theirs = median(theirs_X)
    note = f"{note}; medians: bitfleet {ours:.3g}, Flower {theirs:.3g}"
    return measured(name, ours / theirs, "ratio", None if most is None else at_most(most), note, of=len(ours_X))


def _arguments() -> Namespace:
    parser = options(__doc__, quick="2 devices, digits, 3 rounds; no limits")
    parser.add_argument("--devices", type=int, default=4, help="processes that train (default 4)")
    parser.add_argument("--rounds", type=int, default=20, help="rounds (default 20)")
    parser.add_argument("--seeds", type=int, default=3, help="number of runs, each with its own seed (default 3)")
    parser.add_argument("--epochs", type=int, default=1, help="passes over a device's pictures (default 1)")
    parser.add_argument("--width", type=float, default=0.125, help="width of the ResNet18 (default 0.125)")
    parser.add_argument("--patience", type=float, default=3600, help="timeout in seconds")
    return parser.parse_args()
