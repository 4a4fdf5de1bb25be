"""Training options (recipe and epochs), and the value of the resulting updates to the fleet.

The mean of n updates with a relative error ω each is as good as that of n/(1 + ω) exact ones (D. Alistarh et al.,
"QSGD", NeurIPS 2017, arXiv 1610.02132), and each further epoch on the same pictures adds less, since devices drift
apart (X. Li et al., "On the Convergence of FedAvg on Non-IID Data", ICLR 2020, arXiv 1907.02189). So an update with e
epochs is worth

    (1 − DRIFT^e) / (1 + ω)

of a perfect one, which is concave in e and in the bits above one. `POINTS` turns that into accuracy.
"""

from collections.abc import Collection
from dataclasses import dataclass
from functools import lru_cache
from typing import Final

import numpy as np

from bitfleet.aggregator.planner.inputs import JobSettings
from bitfleet.protocol import networks
from bitfleet.protocol.codec.base import FALLBACK_RECIPE
from bitfleet.protocol.codec.payload import Content, Header, decode, encode
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.errors import ProtocolError
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.precision import FP32

DRIFT: Final = 0.5
"""Each epoch is worth half of the one before it: an assumption, not measured."""
POINTS: Final = 0.02
"""Accuracy that the fleet gains from a device of average size with perfect updates: an assumption, not measured."""


@dataclass(frozen=True, slots=True)
class TrainingOption:
    """A recipe and a number of epochs, with the size and the relative squared error of an update."""

    recipe: str
    epochs: int
    payload_bytes: int = 0
    error: float = 0.0

    @property
    def quality(self) -> float:
        """Quality of the device's updates, in [0, 1)."""
        return float(1.0 - DRIFT**self.epochs) / (1.0 + self.error)


def training_options(job: JobSettings, codecs: Collection[str]) -> tuple[TrainingOption, ...]:
    """List each of the job's recipes that a device with these `codecs` supports, with each of its numbers of epochs."""
    usual = TrainingOption(job.recipe, job.epochs)
    if not (job.recipes or job.epoch_choices or job.rounds_per_day or job.fleet_uplink_bytes):
        return (usual,)
    options = []
    for recipe in job.all_recipes:
        if Recipe.parse(recipe).stages <= set(codecs):
            tried = trial(job.architecture, recipe)
            options += [TrainingOption(recipe, epochs, tried.payload_bytes, tried.error) for epochs in job.all_epochs]
    return tuple(options) or (usual,)


def learning(way: TrainingOption, samples: int, mean_samples: float) -> float:
    """What the updates of a device with `samples` pictures add to the fleet's accuracy."""
    return POINTS * way.quality * samples / mean_samples if samples and mean_samples else 0.0


_SCALE = 0.01


@dataclass(frozen=True, slots=True)
class Trial:
    """An update's size and the relative squared error of its weights."""

    payload_bytes: int
    error: float


@lru_cache(maxsize=32)
def trial(architecture: str, recipe: str) -> Trial:
    """Estimate size and error before any training, by encoding and decoding an update of Gaussian noise.

    Without error feedback: for `ef+` and `dgc+` this is the loss of one round, most of which later rounds bring back.

    Raises:
        ProtocolError: there is no such network or recipe.
    """
    specs = networks.parse(architecture).tensors(FP32)
    rng = np.random.default_rng(0)
    tensors = {spec.name: np.abs(rng.normal(scale=_SCALE, size=spec.shape)).astype(np.float32) for spec in specs}
    weights = [spec.name for spec in specs if spec.role is Role.WEIGHT]
    for name in weights:
        tensors[name] *= rng.choice(np.array([-1, 1], dtype=np.float32), size=tensors[name].shape)
    header = Header(architecture, str(Recipe.parse(recipe).without_feedback), str(FP32), Content.DELTA, 1)
    try:
        data = encode(header, tensors, rng)
        read = decode(data).tensors
    except ProtocolError:
        if not Recipe.parse(recipe).is_plugin:
            raise
        return trial(architecture, FALLBACK_RECIPE)  # devices use that if the plug-in is missing or fails
    lost = sum(float(((read[name] - tensors[name]) ** 2).sum()) for name in weights)
    return Trial(len(data), lost / sum(float((tensors[name] ** 2).sum()) for name in weights))
