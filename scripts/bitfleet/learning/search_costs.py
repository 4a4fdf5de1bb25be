"""Predict the time and the downloads of `learn --best`, from how fast its first model runs on this machine."""

import os
from collections.abc import Sequence
from functools import partial
from math import sqrt
from pathlib import Path
from timeit import repeat
from typing import Final

import numpy as np

from bitfleet.aggregator.jobs import defaults
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.pretrained.layout import layout_spec
from bitfleet.aggregator.jobs.pretrained.network import WEIGHTS, Repository
from bitfleet.aggregator.planner.inputs import TOP
from bitfleet.edge.inference.session import runtime
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.cores import usable_cores
from bitfleet.learning.last_run import LAST_RUN_SHARE
from bitfleet.model import Model
from bitfleet.protocol import networks, operators
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.cost_model import inferences_per_sample, predicted_ms
from bitfleet.protocol.model.architecture import Architecture
from bitfleet.protocol.model.precision import Precision
from bitfleet.protocol.networks import PRETRAINED

FINE_TUNING_PIXELS: Final = 128
"""Where fine-tuning helps, a small input is enough, and takes a fraction of the time."""
SETUP_S: Final = 8.0
"""What a fleet takes besides running its network."""
ORIENTATIONS: Final = 4


class SearchCosts:
    """Networks are given by name. None stands for that of the first model."""

    def __init__(self, first: Model, pictures: int) -> None:
        self._pictures = pictures
        self._first = first._serving.slot.network  # noqa: SLF001
        noise = np.random.default_rng(0).integers(0, 256, (first.pixels, first.pixels, 3), np.uint8)
        measured_s = min(repeat(partial(first.classify, noise), number=1, repeat=3))
        # Only a part of the work is spread over the cores.
        self._s_per_ms = measured_s / _predicted_ms(self._first, first.precision) / sqrt(usable_cores())

    @property
    def samples(self) -> int:
        """The length of a fleet's fine-tuning. Repeating it, as a fleet may, gains next to nothing."""
        return max(Job.training_passes, round(defaults.SOLVED["passes_per_picture"] * self._pictures))

    def classifier_s(self, name: str | None) -> float:
        network = self._network(name)
        inferences = self._pictures * (1 if network.is_frozen else ORIENTATIONS)
        return SETUP_S + inferences * self._s_per_ms * _predicted_ms(network)

    def sample_s(self, name: str | None) -> float:
        """The time to train on one picture."""
        network = self._network(name)
        area = min(1.0, FINE_TUNING_PIXELS / network.input_shape[-1]) ** 2
        return inferences_per_sample(network) * area * self._s_per_ms * _predicted_ms(network)

    def remaining_s(self, untried: Sequence[str | None], all_names: Sequence[str | None]) -> float:
        """The time to try these networks, and then to fine-tune the fastest of all."""
        trainable = (name for name in all_names if not self._network(name).is_frozen)
        samples = (1 + LAST_RUN_SHARE) * self.samples
        training_s = min((2 * self.classifier_s(name) + samples * self.sample_s(name) for name in trainable), default=0)
        return sum(map(self.classifier_s, untried)) + training_s

    def _network(self, name: str | None) -> Architecture:
        return networks.parse(layout_spec(PRETRAINED[name].imported)) if name else self._first


def _predicted_ms(network: Architecture, precision: str = str(TOP)) -> float:
    kernels = operators.kernels(runtime().__version__)
    return predicted_ms(board_of(processor()), network, Precision.parse(precision), kernels)


def download_mb(name: str | None) -> int:
    """Return the size of a network's weights, or 0 if this machine has them."""
    if name is None:
        return 0
    source = PRETRAINED[name].source
    places = Path(source.repository), Repository(source.repository, source.commit).place(WEIGHTS)
    return 0 if any(map(os.path.exists, places)) else source.megabytes
