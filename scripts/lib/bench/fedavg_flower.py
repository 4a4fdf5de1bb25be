"""Flower's side of `scripts/bench/fedavg`: FedAvg of the whole ResNet18, and then ONNX Runtime's int8 quantizer."""

import io
import json
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import fmean
from tempfile import TemporaryDirectory
from typing import Final, Self

import numpy as np
import torch
from flower import fleet
from flower.resnet18 import BATCH, Plan, ResNet18

from bench import runtimes
from bench.fedavg_runs import MB, RUNG, Costs, Outcome, PictureSet, Usage
from bench.learning_fleet import model_of_fleet
from bench.learning_runs import Run
from bench.turns import Player
from bitfleet.aggregator.jobs.pretrained.network import pinned_weights
from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets import Dataset, load
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.export.foreign.checkpoint import read_checkpoint
from bitfleet.export.writer import LOGITS, PICTURES
from bitfleet.model import Model
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.model.architecture import Shape, Tensors, crop_of
from bitfleet.protocol.networks import DEFAULT_NETWORK
from bitfleet.simulation.local.photo_fleet import link

ROUNDS: Final = 6


@dataclass(frozen=True, order=True)
class Recipe:
    """The samples that all devices together train on, and the backbone's highest learning rate."""

    samples: int
    rate: float


@dataclass(frozen=True)
class Inputs:
    """How a bitfleet fleet sees a set: its classes, the flips that it chooses for each, and its input with the crop."""

    classes: list[str]
    flips: list[int]
    shape: Shape

    @classmethod
    def of_fleet(cls, pictures: PictureSet, keep: Path) -> Self:
        """Read them from the file of a fleet that does not fine-tune."""
        file = keep / f"{pictures.name}-untrained.onnx"
        if not file.exists():
            made = model_of_fleet(Run(pictures.folder, (RUNG,), trains=False), pictures.devices, keep)
            if made is None:
                raise SystemExit(f"{pictures.folder}: too few pictures to make {RUNG}")
            write_atomic(file, made.onnx)
        model = FeatureModel(file)
        classes = Model(file.read_bytes()).classes
        return cls(list(classes), list(flips.in_facts(model.facts)), model.network.input_shape)

    def read(self, folder: Path) -> Dataset:
        return load(folder, input_shape=self.shape, classes=tuple(self.classes))


def play(pictures: PictureSet, inputs: Inputs, recipe: Recipe) -> Outcome:
    """Run Flower's server and clients, and quantize the last average on the first device's pictures."""
    with TemporaryDirectory(prefix="bitfleet-bench-") as name:
        folder = Path(name)
        plans = [_write_plan(pictures, inputs, recipe, device, folder) for device in range(len(pictures.devices))]
        player = Player()
        with Usage(lambda: player.roots[1:]) as usage:  # the first is the server
            reports = fleet.play(_pretrained(len(inputs.classes)), ROUNDS, plans, folder, player, "torch_client")
        exported = _exported(dict(np.load(folder / f"round-{ROUNDS}.npz")), inputs)
        calibration_NCHW = inputs.read(folder / "device-0").pictures_NCHW
    onnx = runtimes.quantized_on(exported, calibration_NCHW, reduce_range=True)  # without VNNI, 8 bits would saturate
    sent_mb = sum(each["up_bytes"] for each in reports) / len(plans) / MB
    received_mb = sent_mb + len(onnx) / MB  # a round carries the same arrays both ways
    return Outcome(onnx, Costs(sent_mb, received_mb, usage.cpu_s, usage.memory_mb))


def accuracy(onnx: bytes, inputs: Inputs, folder: Path) -> float:
    """Return the percentage of a folder's pictures that a file of `play` classifies correctly."""
    dataset = inputs.read(folder)
    infer = runtimes.onnxruntime(onnx, standard=True)
    answers_N = np.array([infer(picture_CHW[None])[0].argmax() for picture_CHW in dataset.pictures_NCHW])
    return 100 * fmean(answers_N == dataset.labels_N)


def _write_plan(pictures: PictureSet, inputs: Inputs, recipe: Recipe, device: int, folder: Path) -> Path:
    data = folder / f"device-{device}"
    link(data, pictures.devices[device])
    plan = Plan(
        device=device,
        data=str(data),
        classes=inputs.classes,
        flips=inputs.flips,
        pixels=inputs.shape[-1],
        crop=crop_of(inputs.shape),
        rate=recipe.rate,
        rounds=ROUNDS,
        steps=max(1, round(recipe.samples / (ROUNDS * len(pictures.devices) * BATCH))),
    )
    file = data.with_suffix(".json")
    file.write_text(json.dumps(asdict(plan)))
    return file


def _pretrained(classes: int) -> Tensors:
    """Return the weights that a fleet starts from too, with a classifier of zeros."""
    stored = read_checkpoint(pinned_weights(DEFAULT_NETWORK.source)).arrays
    arrays = ResNet18(classes).arrays()
    return {name: np.zeros_like(each) if name.startswith("fc.") else stored[name] for name, each in arrays.items()}


def _exported(arrays: Tensors, inputs: Inputs) -> bytes:
    network = ResNet18(len(inputs.classes)).eval()
    network.assign(arrays)
    picture = torch.zeros(1, *inputs.shape, dtype=torch.uint8)
    file = io.BytesIO()
    torch.onnx.export(network, (picture,), file, input_names=[PICTURES], output_names=[LOGITS], dynamo=False)
    return file.getvalue()
