"""Runs one step of both trainers on random pictures, in the emulated Python of scripts/boards.

It prints the PyTorch version and the losses as JSON, or crashes if the processor lacks an instruction of this build.
"""

import json

import numpy as np
import torch

from bitfleet.datasets import Dataset
from bitfleet.edge.training.engine.trainer import train as train_with_engine
from bitfleet.edge.training.reference.trainer import train
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision

NETWORK = "resnet18:width=0.0625,stem=3x3,input=1x16x16,classes=2"
PICTURES = 8


def main() -> None:
    network = networks.parse(NETWORK)
    precision = Precision.parse("W4A8")
    pictures = np.random.default_rng(0).integers(0, 256, (PICTURES, *network.input_shape), dtype=np.uint8)
    dataset = Dataset(pictures, np.arange(PICTURES) % 2, ("a", "b"))
    task = TrainingTask(NETWORK, str(precision), 1, PICTURES, 0.05, 0, calibrate_steps=True, held_out=0.0)
    base = initial_tensors(network, precision, 0)
    loss, engine_loss = (each(task, base, dataset, lambda _: None).report.loss for each in (train, train_with_engine))
    print(json.dumps({"torch": torch.__version__, "loss": loss, "engine_loss": engine_loss}))


if __name__ == "__main__":
    main()
