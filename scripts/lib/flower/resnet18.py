"""Fine-tunes the whole pretrained ResNet18 in plain PyTorch, on one device's pictures."""

import math
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Final

import numpy as np
import torch
from samples.foreign_resnet import ResNet
from torch import Tensor, nn
from torch.nn import functional

from bitfleet.datasets import load
from bitfleet.datasets.dataset import Numbers
from bitfleet.edge.training.augmentation import Batch, variations
from bitfleet.protocol.classifier import flips
from bitfleet.protocol.model.architecture import InputShape, Tensors
from bitfleet.protocol.networks import DEFAULT_NETWORK

BATCH: Final = 16
CLASSIFIER_RATE: Final = 3e-3
PROBE_STEPS: Final = 100
WARM_UP: Final = 0.1
"""The part of all steps in which the rate rises."""
SMOOTHING: Final = 0.1


@dataclass(frozen=True)
class Plan:
    """A device's part of the job. `data` has class folders, `flips` is by class, and `steps` is for one round."""

    device: int
    data: str
    classes: list[str]
    flips: list[int]
    pixels: int
    crop: int
    rate: float
    rounds: int
    steps: int


class ResNet18(ResNet):
    """torchvision's network, for uint8 pictures."""

    def __init__(self, classes: int) -> None:
        super().__init__(width=64, kernel=7, colours=3, classes=classes)
        config = DEFAULT_NETWORK.source.config
        self._mean_C11 = 255 * torch.tensor(config["mean"])[:, None, None]
        self._deviation_C11 = 255 * torch.tensor(config["std"])[:, None, None]

    def forward(self, x: Tensor) -> Tensor:
        return super().forward((x.float() - self._mean_C11) / self._deviation_C11)

    def arrays(self) -> dict[str, np.ndarray]:
        """Return views of the weights and of the normalization's statistics."""
        return {name: each.numpy() for name, each in self.state_dict().items() if each.is_floating_point()}

    def assign(self, arrays: Tensors) -> None:
        for name, own in self.arrays().items():
            own[...] = arrays[name]


class Trainer:
    """AdamW with a warm-up and a cosine schedule. Its moments and its schedule continue from round to round."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._rng = np.random.default_rng(plan.device)
        shape = InputShape((3, plan.pixels, plan.pixels), plan.crop)
        self.dataset = load(Path(plan.data), input_shape=shape, classes=tuple(plan.classes))
        self.network = ResNet18(len(plan.classes))
        self.network.to(memory_format=torch.channels_last)  # type: ignore[call-overload]  # the faster layout
        backbone = [each for name, each in self.network.named_parameters() if not name.startswith("fc.")]
        self._optimizer = torch.optim.AdamW(backbone, plan.rate, fused=True)
        self._optimizer.add_param_group({"params": self.network.fc.parameters(), "lr": CLASSIFIER_RATE})
        self._schedule = torch.optim.lr_scheduler.LambdaLR(self._optimizer, self._share_of_rate)
        self._order = self._shuffled()

    def fit_classifier(self) -> None:
        """Train a linear probe, so that a new classifier's gradients do not distort the pretrained features."""
        classifier = self.network.fc
        numbers_N = self._rng.permutation(len(self.dataset.labels_N))
        batches = np.array_split(numbers_N, math.ceil(len(numbers_N) / BATCH))
        self.network.fc = nn.Identity()  # type: ignore[assignment]
        with torch.no_grad():
            features_NI = torch.cat([self.network(self._augmented(each)) for each in batches])
        self.network.fc = classifier
        optimizer = torch.optim.AdamW(classifier.parameters(), CLASSIFIER_RATE)
        for _ in range(PROBE_STEPS):
            self._descend(optimizer, classifier(features_NI), numbers_N)

    def train_round(self) -> None:
        for _ in range(self._plan.steps):
            numbers_B = np.array(list(islice(self._order, BATCH)))
            self._descend(self._optimizer, self.network(self._augmented(numbers_B)), numbers_B)
            self._schedule.step()

    def _descend(self, optimizer: torch.optim.Optimizer, logits_BK: Tensor, numbers_B: Numbers) -> None:
        labels_B = torch.tensor(self.dataset.labels_N[numbers_B], dtype=torch.int64)
        torch.autograd.backward(functional.cross_entropy(logits_BK, labels_B, label_smoothing=SMOOTHING))
        optimizer.step()
        optimizer.zero_grad()

    def _augmented(self, numbers_B: Numbers) -> Tensor:
        shape = self.dataset.pictures_NCHW.shape[1:]
        flips_B = flips.of_pictures(self._plan.flips, self.dataset.labels_N[numbers_B], shape)
        batch = Batch(self.dataset, numbers_B, variations(shape, flips_B, self._rng))
        return torch.tensor(batch.pictures()).contiguous(memory_format=torch.channels_last)

    def _shuffled(self) -> Iterator[int]:
        while True:
            yield from self._rng.permutation(len(self.dataset.labels_N))

    def _share_of_rate(self, step: int) -> float:
        steps = self._plan.rounds * self._plan.steps
        return min(1, (step + 1) / (WARM_UP * steps)) * (1 + math.cos(math.pi * step / steps)) / 2
