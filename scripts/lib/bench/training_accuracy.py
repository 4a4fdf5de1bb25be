"""Part of `scripts/bench/training`: do fleets learn as well with the engine as with PyTorch?

Both get the same small fleets on Fashion-MNIST (or scikit-learn's digits if that is missing), with the same seeds.
Accuracy is measured by PyTorch in both cases, on test pictures after a last calibration.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from statistics import fmean
from typing import Final

import numpy as np
from evidence import Figure, at_most, measured
from samples.narrow import real_pictures

from bench.harness import progress
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.aggregator.merge import PartialSum, optimizers
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine import trainer as in_engine
from bitfleet.edge.training.reference import trainer as in_torch
from bitfleet.edge.training.task import Progress, TrainingResult, TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode, read
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import parse_several
from bitfleet.simulation.setup import seed_of

DEVICES: Final = 2
PICTURES: Final = 160
"""Of each device."""
TESTED_ON: Final = 2_000
SEEDS: Final = (0, 1, 2)
SHAPE: Final = "input=1x16x16,classes=10"
RESNET: Final = f"resnet18:width=0.125,stem=3x3,{SHAPE}"
CNN4: Final = f"cnn4:width=1,{SHAPE}"

Train = Callable[[TrainingTask, Tensors, Dataset, Callable[[Progress], None]], TrainingResult]
TRAINERS: Final[Mapping[str, Train]] = {"torch": in_torch.train, "engine": in_engine.train}


@dataclass(frozen=True)
class Run:
    """What a fleet trains."""

    network: str
    precision: str
    method: str = "oqfl"
    rounds: int = 4


DEFAULT: Final = Run(RESNET, "W8A8", rounds=20)
OTHERS: Final = (
    Run(CNN4, "fp32", "fp32"),
    *(Run(CNN4, precision) for precision in ("W4A8", "W2A8", "W1A8", "W4A4", "W2A2")),
    Run(CNN4, "W4A8", "qat"),
    Run(CNN4, "W4A8", "oqfl+kure"),
    Run(f"{CNN4},codes=nested", "W8A8+W4A8+W2A8+W1A8", "best"),
    Run(f"{CNN4},norm=group", "W8A8"),
    Run(f"mobile:width=0.25,{SHAPE}", "W8A8"),
    Run(f"binary18:width=0.125,{SHAPE}", "W1A1"),
)


def figures(*, quick: bool) -> Iterator[Figure]:
    default, seeds = (OTHERS[0], SEEDS[:1]) if quick else (DEFAULT, SEEDS)
    found = {
        name: [_accuracy(default, train, seed) for seed in progress(seeds, name)] for name, train in TRAINERS.items()
    }
    for name, values in found.items():
        note = f"{default.network}, {default.precision}, {default.rounds} rounds of {DEVICES} devices"
        yield measured(f"accuracy.{name}", fmean(values), "%", note=note, values=values)
    noise = at_most(round(max(found["torch"]) - min(found["torch"]), 2))
    note = "PyTorch's mean minus the engine's; the limit is the range of PyTorch's seeds"
    yield measured("accuracy.lost", fmean(found["torch"]) - fmean(found["engine"]), "points", noise, note)
    for run in progress(() if quick else OTHERS, "other methods and precisions"):
        torch, engine = (_accuracy(run, train, 0) for train in TRAINERS.values())
        family = run.network.partition(":")[0]
        option = run.network.partition(SHAPE)[2].replace(",", ".")
        name = f"accuracy.{family}{option}.{run.method}.{run.precision.partition('+')[0]}"
        yield measured(name, engine, "%", note=f"{run.rounds} rounds, one seed; with PyTorch {torch:.1f} %")


def _accuracy(run: Run, train: Train, seed: int) -> float:
    """Train a fleet with the default epochs, batch and learning rate. Returns percent."""
    (training, test), precisions = _pictures(), parse_several(run.precision)
    rng = np.random.default_rng(seed)
    model = GlobalModel.fresh(run.network, seed)
    parts = [training.take(part) for part in rng.permutation(len(training))[: DEVICES * PICTURES].reshape(DEVICES, -1)]
    for number in range(1, run.rounds + 2):
        epochs = NEW_FLEET["epochs"] if number <= run.rounds else 0
        rate = NEW_FLEET["learning_rate"] * optimizers.rate_of_known_length(min(number, run.rounds), run.rounds)
        total = PartialSum(run.network)
        for device, part in enumerate(parts):
            own = seed_of(seed, number, f"training {device}")
            task = TrainingTask(
                run.network, run.precision, epochs, NEW_FLEET["batch"], rate, own, number == 1, 0, run.method
            )
            result = train(task, model.tensors(*precisions), part, lambda _: None)
            header = Header(run.network, "fp32", run.precision, Content.DELTA, len(part))
            total.add(read(encode(header, result.tensors, rng)), len(part))
        model = total.finish(model)
    judge = in_torch.TorchLearner(task, model.tensors(*precisions))
    return 100 * judge.evaluate(test.pictures_NCHW, test.labels_N).accuracy


@cache
def _pictures() -> tuple[Dataset, Dataset]:
    training, test = real_pictures(networks.parse(RESNET))
    return training, test.take(np.arange(min(len(test), TESTED_ON)))
