"""How much devices that train only the classifier add to a fleet's accuracy, and how much memory they need to train.

    scripts/bench/light                                       a few minutes
    scripts/bench/light --quick                               a few rounds of one partition, no limits
    scripts/bench/light --json docs/results/bench/light.json

Ten devices hold Fashion-MNIST (or scikit-learn's digits if that is missing), split unevenly (Dirichlet 0.5). Five of
them only run the model, train only its classifier or, for comparison, train everything. Accuracy is that of the
exported W8A8 file on test pictures, the mean of the last rounds. Then a real agent without engine or PyTorch trains
for a real aggregator, while its memory and its trainer's are sampled many times a second.
"""

import tempfile
import time
from collections.abc import Iterator, Sequence
from enum import StrEnum
from functools import cached_property
from pathlib import Path
from statistics import fmean
from typing import Final

import numpy as np
import psutil
from evidence import Bound, Figure, at_most, measured
from samples.narrow import real_pictures

from bench.harness import console, finish, limited, options
from bitfleet.aggregator.context import noise
from bitfleet.aggregator.merge import PartialSum
from bitfleet.aggregator.merge.global_model import GlobalModel
from bitfleet.aggregator.scheduler import tasks
from bitfleet.datasets import Dataset
from bitfleet.edge.inference.classifier.feature_model import Extractor
from bitfleet.edge.inference.classifier.trainer import train as train_classifier
from bitfleet.edge.inference.session import session_of
from bitfleet.edge.training.reference.trainer import train
from bitfleet.edge.training.task import TrainingResult, TrainingTask
from bitfleet.export.check import export_model
from bitfleet.export.writer import LOGITS, PICTURES
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, encode, encode_with_feedback, read
from bitfleet.protocol.codec.recipe import DEFAULT_RECIPE
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.simulation.local.processes import AggregatorApi, Child, Children
from bitfleet.simulation.partition import parts_of
from bitfleet.simulation.setup import seed_of

NETWORK: Final = "cnn4:width=1,input=1x28x28,classes=10"
AGENT_NETWORK: Final = "resnet18:width=0.25,stem=3x3,input=1x32x32,classes=10"
"""The demo's network, twice as wide, as a small board runs it."""
DEVICES: Final = 10
ALPHA: Final = 0.5
TRAINED_ON: Final = 3_000
TESTED_ON: Final = 5_000
ROUNDS: Final = 20
LAST: Final = 5
SEEDS: Final = (0, 1, 2)
QUICK_ROUNDS: Final = 3
MIN_GAIN: Final = Bound(">", 0)
MAX_MB: Final = at_most(160)
"""A board with 512 MB has about 400 for programs."""
WITHOUT_TORCH: Final = (
    "import sys\nsys.modules['torch'] = sys.modules['bitfleet.edge.training.engine._kernels'] = None\n"
)

PRECISION: Final = Precision(8, 8)
BATCH: Final = 500


class Half(StrEnum):
    """What the devices without PyTorch do."""

    WATCHES = "only runs the model"
    LEARNS = "trains the classifier"
    HAS_TORCH = "trains everything"


class LightFleet:
    """A fleet simulated in this process. Its odd-numbered devices lack PyTorch and behave as `half` says."""

    def __init__(self, network: str, parts: Sequence[Dataset], half: Half, seed: int) -> None:
        self._parts = parts
        self._half = half
        self._seed = seed
        self._residuals: dict[int, dict[str, np.ndarray]] = {}
        self.model = GlobalModel.fresh(network, seed)

    def rounds(self, count: int, test: Dataset) -> Iterator[float]:
        """Run rounds; yields the accuracy of each round's exported file on the test pictures."""
        for number in range(1, count + 1):
            total = PartialSum(self.model.architecture)
            for index, pictures in enumerate(self._parts):
                if index % 2 == 0 or self._half is Half.HAS_TORCH:
                    self._add(total, number, index, self._whole(number, index, pictures))
                elif self._half is Half.LEARNS and number > 1:
                    self._add(total, number, index, self._classifier(number, index, pictures), alone=True)
            merged = total.finish(self.model)
            self.model = merged if total.heads is None else tasks.with_covering_steps(merged)
            self.__dict__.pop("file", None)
            session = session_of(self.file)
            batches = np.array_split(test.pictures_NCHW, -(-len(test) // BATCH))
            logits = [session.run([LOGITS], {PICTURES: batch})[0] for batch in batches]
            yield float((np.concatenate(logits).argmax(axis=1) == test.labels_N).mean())

    @cached_property
    def file(self) -> bytes:
        """The model as devices run it."""
        network = self.model.network
        shown = noise(network).pictures_NCHW
        return export_model(network, PRECISION, self.model.tensors(PRECISION), pictures_NCHW=shown, metadata={}).model

    def _whole(self, number: int, index: int, pictures: Dataset) -> TrainingResult:
        return train(self._task(number, index), self.model.tensors(PRECISION), pictures, lambda _: None)

    def _classifier(self, number: int, index: int, pictures: Dataset) -> TrainingResult:
        extractor = Extractor(self.file, self.model.network, PRECISION)
        return train_classifier(self._task(number, index), self.model.shared, pictures, extractor, lambda _: None)

    def _task(self, number: int, index: int) -> TrainingTask:
        rate = 0.1 * 0.95 ** (number - 1)
        seed = seed_of(self._seed, number, f"training {index}")
        return TrainingTask(self.model.architecture, str(PRECISION), 1, 32, rate, seed, calibrate_steps=number == 1)

    def _add(self, total: PartialSum, number: int, index: int, result: TrainingResult, *, alone: bool = False) -> None:
        """Encode an update as a device does, and add it as the aggregator does."""
        recipe, content = (tasks.CLASSIFIER_RECIPE, Content.HEAD) if alone else (DEFAULT_RECIPE, Content.DELTA)
        header = Header(self.model.architecture, recipe, str(PRECISION), content, result.report.samples)
        rng = np.random.default_rng(seed_of(self._seed, number, f"rounding {index}"))
        payload, left = encode_with_feedback(header, result.tensors, self._residuals.get(index, {}), rng)
        self._residuals[index] = left
        total.add(read(payload), result.report.samples)


def main() -> None:
    arguments = options(__doc__, quick="a few rounds of one partition, no limits on accuracy").parse_args()
    seeds, rounds = ((0,), QUICK_ROUNDS) if arguments.quick else (SEEDS, ROUNDS)
    learned = {half: [_learned(half, seed, rounds) for seed in seeds] for half in Half}
    with console.status("a real agent without PyTorch trains"):
        resident_mb = _resident_mb(1 if arguments.quick else 3)
    note = "agent and trainer together, while it trains on 500 pictures of 32x32"
    resident = measured("light.resident", resident_mb, "MB", MAX_MB, note)
    figures = [*limited(_accuracies(learned, rounds), arguments), resident]
    finish(arguments, figures, ("numpy", "onnxruntime", "torch"))


def _learned(half: Half, seed: int, rounds: int) -> float:
    """Mean accuracy of the last rounds, in percent."""
    training, test = real_pictures(networks.parse(NETWORK))
    rng = np.random.default_rng(seed)
    training = training.take(rng.permutation(len(training))[:TRAINED_ON])
    parts = [training.take(part) for part in parts_of(f"dirichlet:{ALPHA}", training.labels_N, DEVICES, rng)]
    seen: list[float] = []
    with console.status("") as status:
        for accuracy in LightFleet(NETWORK, parts, half, seed).rounds(rounds, _first(test, TESTED_ON)):
            seen.append(accuracy)
            status.update(f"half the fleet {half}, seed {seed}: round {len(seen)} of {rounds}, {accuracy:.1%}")
    return 100 * fmean(seen[-LAST:])


def _first(data: Dataset, count: int) -> Dataset:
    return data.take(np.arange(min(len(data), count)))


def _resident_mb(rounds: int) -> float:
    """Peak memory of agent and trainer together, in MB, over some rounds of a fleet with one device."""
    with tempfile.TemporaryDirectory(prefix="bitfleet-light-") as name, Children(Path(name)) as children:
        folder = Path(name)
        agent, api = _agent(folder, children, rounds)
        most = 0
        while api.get("/api/v1/status")["state"] != "announced" or api.get("/api/v1/status")["round"] < rounds:
            agent.check()
            for _ in range(20):
                most = max(most, _resident_bytes(agent.pid))
                time.sleep(0.02)
        return most / 1e6


def _resident_bytes(pid: int) -> int:
    """Memory of a process and its children; shared pages count once."""
    total = 0
    agent = psutil.Process(pid)
    for process in (agent, *agent.children(recursive=True)):
        try:
            total += process.memory_full_info().pss
        except psutil.NoSuchProcess:
            continue
    return total


def _agent(folder: Path, children: Children, rounds: int) -> tuple[Child, AggregatorApi]:
    """Start an agent without PyTorch as the only device of a fleet that starts from given weights."""
    network = networks.parse(AGENT_NETWORK)
    header = Header(network.spec, "fp32", str(PRECISION), Content.WEIGHTS, 0)
    tensors = initial_tensors(network, PRECISION, 0)
    (folder / "start.bf").write_bytes(encode(header, tensors, np.random.default_rng(0)))
    rng = np.random.default_rng(0)
    pictures = rng.integers(0, 256, (500, *network.input_shape), dtype=np.uint8)
    np.savez(folder / "data.npz", pictures=pictures, labels=rng.integers(0, 10, 500))
    (folder / "sitecustomize.py").write_text(WITHOUT_TORCH)
    job = {"precisions": [str(PRECISION)], "rounds": rounds, "calibrate_every": 0}
    aggregator = children.start_aggregator(folder, {"start": f"{folder}/start.bf"}, job)
    api = AggregatorApi.awaited(folder / "aggregator", aggregator)
    without_torch = {"PYTHONPATH": str(folder)}
    return children.start_agent(api, "light", folder / "light", without_torch, data=f"{folder}/data.npz"), api


def _accuracies(learned: dict[Half, list[float]], rounds: int) -> Iterator[Figure]:
    for half, accuracies in learned.items():
        note = f"half the fleet {half}; mean of the last {min(LAST, rounds)} of {rounds} rounds"
        name = f"light.{half.name.lower()}.accuracy"
        yield measured(name, fmean(accuracies), "%", note=note, values=accuracies)
    gains = [light - watching for light, watching in zip(learned[Half.LEARNS], learned[Half.WATCHES], strict=True)]
    note = "gain over devices that only run the model, for the worst seed"
    yield measured("light.gain", min(gains), "points", MIN_GAIN, note, values=gains)


if __name__ == "__main__":
    main()
