"""An update for benchmarks, from a few training steps on real pictures."""

from dataclasses import dataclass

from bitfleet.datasets import Dataset
from bitfleet.edge.training.reference.trainer import train
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol import networks
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.initial import initial_tensors
from bitfleet.protocol.model.precision import Precision
from bitfleet.simulation.samples import SHAPE, gather

PRECISION = "W4A8"
FULL_WIDTH = f"resnet18:width=1,stem=3x3,input={'x'.join(map(str, SHAPE))},classes=10"
NARROW = FULL_WIDTH.replace("width=1", "width=0.125")


@dataclass(frozen=True)
class RealUpdate:
    """One device's deltas and moments, and the number of pictures it trained on."""

    architecture: str
    tensors: Tensors
    pictures: int

    @property
    def parameters(self) -> int:
        return sum(tensor.size for tensor in self.tensors.values())


def make(architecture: str, *, pictures: int = 64, batch: int = 16, seed: int = 0) -> RealUpdate:
    """Train one epoch from fresh weights on Fashion-MNIST, or on scikit-learn's digits where that is not installed."""
    fleet = gather("auto", 1, alpha=1.0, seed=seed)
    data = Dataset(fleet.train_NCHW[:pictures], fleet.train_N[:pictures], fleet.class_names)
    task = TrainingTask(
        architecture, PRECISION, 1, batch, 0.05, seed, calibrate_steps=True, held_out=0.0, moment_pictures=batch
    )
    base = initial_tensors(networks.parse(architecture), Precision.parse(PRECISION), seed)
    result = train(task, base, data, lambda _: None)
    return RealUpdate(architecture, result.tensors, result.report.samples)
