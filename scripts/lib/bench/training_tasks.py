"""Part of `scripts/bench/training`: whole tasks in the agent's trainer process, on a folder of JPEG files."""

import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import mkdtemp
from typing import Final
from unittest.mock import patch

import numpy as np
import psutil
from evidence import Figure, at_most, measured
from PIL import Image

from bench.harness import progress, ratios, scratch
from bitfleet.aggregator.jobs.defaults import NEW_FLEET
from bitfleet.edge.settings.config import TrainerLimits
from bitfleet.edge.training.process import Trainer, TrainingRequest
from bitfleet.edge.training.task import TrainingTask, read_result, write_tensors
from bitfleet.protocol import networks
from bitfleet.protocol.codec.payload import Content, Header, decode, encode, encode_with_feedback
from bitfleet.protocol.costs.energy import MOMENT_PICTURES
from bitfleet.protocol.costs.training_memory import peak_bytes
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.method import Method
from bitfleet.protocol.model.precision import FP32, Precision

CLASSES: Final = 10
SMALL: Final = f"resnet18:width={{}},stem=3x3,input=3x32x32,classes={CLASSES}"
PHOTOGRAPHS: Final = f"resnet18:width=1,stem=7x7,input=3x224x224,classes={CLASSES},zero=114,crop=95"
MAX_MB: Final = at_most(250)
MAX_UPDATE: Final = at_most(0.4)
TURNS: Final = 5


@dataclass(frozen=True)
class Case:
    """A task, and the number of pictures on the device."""

    network: str
    precision: str
    method: str
    pictures: int
    epochs: int = 1
    batch: int = NEW_FLEET["batch"]


@dataclass(frozen=True)
class Cost:
    """The CPU time from the base model's bytes to the update's, and the trainer's peak resident memory."""

    cpu_s: float
    peak_mb: float


MEMORY: Final = {
    "whole": (Case(SMALL.format(1), "W8A8", "oqfl", 80), MAX_MB),
    "last_stage": (Case(PHOTOGRAPHS, "fp32", "fp32+stored+last", 300, epochs=2), MAX_MB),
    "all_layers": (Case(PHOTOGRAPHS, "fp32", "fp32+stored+body", 40), at_most(320)),
}
UPDATE: Final = Case(SMALL.format(0.25), "W8A8", "oqfl", 400, NEW_FLEET["epochs"])


def memory_figures() -> Iterator[Figure]:
    for name, (case, limit) in progress(MEMORY.items(), "memory"):
        engine = cost_of(case, engine=True)
        torch = cost_of(case, engine=False)
        table = networks.parse(case.network)
        precisions = (Precision.parse(case.precision),)
        predicted_mb = peak_bytes(table, precisions, Method.parse(case.method), case.batch) / 1e6
        note = f"{case.network}, {case.method}, {case.pictures} pictures; predicted {predicted_mb:.0f} MB without"
        note += (
            f" pictures; with PyTorch {torch.peak_mb:.0f} MB and {torch.cpu_s / engine.cpu_s:.1f} times the CPU time"
        )
        yield measured(f"trainer.{name}.memory", engine.peak_mb, "MB", limit, note, digits=0)


def update_figures(*, quick: bool) -> Iterator[Figure]:
    turns = [
        (cost_of(UPDATE, engine=True), cost_of(UPDATE, engine=False))
        for _ in progress(range(1 if quick else TURNS), "updates")
    ]
    engine_s, torch_s = ([cost.cpu_s for cost in costs] for costs in zip(*turns, strict=True))
    note = f"{UPDATE.pictures} new pictures of 640x480, {UPDATE.network}, {UPDATE.epochs} epochs;"
    note += f" {median(engine_s):.1f} s of CPU time, with PyTorch {median(torch_s):.1f} s"
    shares = ratios(engine_s, torch_s)
    yield measured("update.time", median(shares), "ratio", MAX_UPDATE, note, values=shares)


def cost_of(case: Case, *, engine: bool) -> Cost:
    """Do what the agent does for a task: decode the base, start a trainer, and encode its result."""
    rng = np.random.default_rng(0)
    folder = Path(mkdtemp(dir=scratch()))
    data = picture_folder(case.pictures)
    sent = encode(Header(case.network, "fp32", case.precision, Content.WEIGHTS, 0), _base(case), rng)
    task = TrainingTask(
        case.network,
        case.precision,
        case.epochs,
        case.batch,
        1e-3,
        0,
        method=case.method,
        moment_pictures=MOMENT_PICTURES,
    )
    request = TrainingRequest(task, folder / "base.msgpack", data, folder / "result.msgpack", CLASSES)
    began_s = time.process_time()
    write_tensors(request.base, decode(sent).tensors)
    with patch("bitfleet.edge.training.process.has_engine", lambda: engine), Trainer(TrainerLimits(nice=0)) as trainer:
        result = read_result(trainer.run(request, lambda _: None, timeout_s=3600))
        (child,) = (each for each in psutil.Process().children() if request.module in each.cmdline())
        child_s = sum(child.cpu_times()[:2])
        status = Path(f"/proc/{child.pid}/status").read_text()
    header = Header(
        result.report.architecture, NEW_FLEET["recipe"], case.precision, Content.DELTA, result.report.samples
    )
    encode_with_feedback(header, result.tensors, {}, rng)
    peak_mb = int(status.partition("VmHWM:")[2].split()[0]) * 1024 / 1e6
    return Cost(time.process_time() - began_s + child_s, peak_mb)


def _base(case: Case) -> Tensors:
    """Fresh tensors. Weight steps are not fitted, which would take longer than the task."""
    network = networks.parse(case.network)
    steps = {
        spec.name: np.full(spec.shape, -5, np.float32) for spec in network.tensors(Precision.parse(case.precision))
    }
    return steps | initial_tensors(network, FP32, 0)


def picture_folder(count: int) -> Path:
    """Write smooth random pictures, which take about as long to decode as photographs."""
    folder = scratch() / f"{count} pictures"
    rng = np.random.default_rng(0)
    for number in range(0 if folder.exists() else count):
        path = folder / str(number % CLASSES) / f"{number}.jpg"
        path.parent.mkdir(parents=True, exist_ok=True)
        coarse = Image.fromarray(rng.integers(0, 256, (60, 80, 3), dtype=np.uint8))
        coarse.resize((640, 480), Image.Resampling.BILINEAR).save(path, quality=85)
    return folder
