"""APQN on the engine, for this study only: agents do not offer it.

K. Gupta et al., "Quantization Robust Federated Learning for Efficient Inference on Heterogeneous Devices", TMLR 2023,
arXiv 2206.10844. Each step's gradient is taken at w + (Δ/2)·u, with u uniform on [−1, 1] and Δ = 2·max|w|/(2^b − 1).
For speed, Δ is set once a round, and u has 256 values.
"""

from collections.abc import Mapping
from pathlib import Path
from typing import Final
from unittest.mock import patch

import numpy as np

from bitfleet.datasets import Pictures
from bitfleet.datasets.dataset import Labels
from bitfleet.edge.training.engine import trainer
from bitfleet.edge.training.engine.trainer import EngineLearner
from bitfleet.edge.training.session import Score
from bitfleet.edge.training.task import TrainingTask
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.messages import Offer
from bitfleet.simulation.local.lone_device import LoneDevice

BITS: Final = 4


class NoisyLearner(EngineLearner):
    """Adam's step does not depend on the weights, so the noise can be subtracted afterwards."""

    def __init__(self, task: TrainingTask, base: Mapping[str, Float32], threads: int, folder: Path | None) -> None:
        super().__init__(task, base, threads, folder)
        self._noise_rng = np.random.default_rng([task.seed, 3])
        layers = (layer for layer in self.model.architecture.layers if layer.weight_shape and not layer.pinned)
        self._weights = [self.model.values[f"{layer.name}.{Role.WEIGHT}"] for layer in layers]
        self._deltas = [2 * np.abs(each).max(axis=1, keepdims=True) / (2**BITS - 1) for each in self._weights]

    def step(self, pictures_NCHW: Pictures, labels_N: Labels) -> Score:
        noises = list(map(self._add_noise, self._weights, self._deltas))
        score = super().step(pictures_NCHW, labels_N)
        for weight_PXL, noise_PXL in zip(self._weights, noises, strict=True):
            np.subtract(weight_PXL, noise_PXL, out=weight_PXL)
        return score

    def _add_noise(self, weight_PXL: Float32, delta_P1L: Float32) -> Float32:
        drawn = self._noise_rng.bit_generator.random_raw(weight_PXL.size // 8).view(np.int8)
        noise_PXL: Float32 = drawn.reshape(weight_PXL.shape) + np.float32(0.5)
        noise_PXL *= delta_P1L / 256
        weight_PXL += noise_PXL
        return noise_PXL


class NoisyDevice(LoneDevice):
    """A device that fine-tunes with APQN."""

    def work(self, offer: Offer, threads: int = 0) -> int:
        with patch.object(trainer, "EngineLearner", NoisyLearner):
            return super().work(offer, threads)
