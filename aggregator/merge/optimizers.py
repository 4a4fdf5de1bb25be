"""Server optimizers, from a round's average Δ to a step of the global weights x, and the devices' learning rate.

    fedavg        x' = x + Δ
    fedavgm:β     v' = β·v + Δ                                          x' = x + v'
    fedadam:η     m' = β₁·m + (1−β₁)·Δ    v' = β₂·v + (1−β₂)·Δ²         x' = x + η·m'/(√v' + τ)

T.-M. H. Hsu, H. Qi, M. Brown, "Measuring the Effects of Non-Identical Data Distribution for Federated Visual
Classification", 2019, arXiv 1909.06335, for FedAvgM; S. J. Reddi, Z. Charles, M. Zaheer, Z. Garrett, K. Rush,
J. Konečný, S. Kumar, H. B. McMahan, "Adaptive Federated Optimization", ICLR 2021, arXiv 2003.00295, for FedAdam, with
their β₁ = 0.9, β₂ = 0.99 and τ = 10⁻³, and, as in the paper, no bias correction. Both start from v = m = 0.

Only weights, gains, offsets and biases are optimized. Moments and activation steps are measurements that belong to one
precision, so their pooled values are used directly.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import cos, log, pi
from statistics import fmean
from typing import ClassVar, Final, Protocol

import numpy as np

from bitfleet.aggregator.merge.global_model import GlobalModel, shared_specs
from bitfleet.aggregator.merge.partial_sum import split_tensors
from bitfleet.protocol.model.precision import Float32

FEDAVG: Final = "fedavg"
BETA_1: Final = 0.9
BETA_2: Final = 0.99
TAU: Final = 1e-3


class Optimizer(Protocol):
    """A server optimizer that keeps `slots` state values per weight."""

    slots: ClassVar[int]

    def step(self, delta_N: Float32, memory_SN: Float32) -> tuple[Float32, Float32]:
        """Return the step of each weight, float32[N], and the new state, float32[slots, N]."""
        ...


@dataclass(frozen=True)
class FedAvg:
    """Applies the average unchanged."""

    slots: ClassVar[int] = 0

    def step(self, delta_N: Float32, memory_SN: Float32) -> tuple[Float32, Float32]:
        return delta_N, memory_SN


@dataclass(frozen=True)
class FedAvgM:
    """Adds momentum, which amplifies directions that persist over several rounds."""

    beta: float
    slots: ClassVar[int] = 1

    def step(self, delta_N: Float32, memory_SN: Float32) -> tuple[Float32, Float32]:
        moved_N = np.float32(self.beta) * memory_SN[0] + delta_N
        return moved_N, moved_N[None]


@dataclass(frozen=True)
class FedAdam:
    """Adapts the rate of each weight separately."""

    rate: float
    slots: ClassVar[int] = 2

    def step(self, delta_N: Float32, memory_SN: Float32) -> tuple[Float32, Float32]:
        mean_N = np.float32(BETA_1) * memory_SN[0] + np.float32(1 - BETA_1) * delta_N
        square_N = np.float32(BETA_2) * memory_SN[1] + np.float32(1 - BETA_2) * np.square(delta_N)
        moved_N = np.float32(self.rate) * mean_N / (np.sqrt(square_N) + np.float32(TAU))
        return moved_N, np.stack([mean_N, square_N])


def parse(text: str) -> Optimizer:
    """Read `fedavg`, `fedavgm:0.9` or `fedadam:0.01`.

    Raises:
        ValueError: there is no such optimizer.
    """
    name, _, given = text.partition(":")
    try:
        value = float(given) if given else None
    except ValueError:
        value = float("nan")
    if name == FEDAVG and value is None and text == FEDAVG:
        return FedAvg()
    if name == "fedavgm" and value is not None and 0 <= value < 1:
        return FedAvgM(value)
    if name == "fedadam" and value is not None and 0 < value <= 1:
        return FedAdam(value)
    raise ValueError("fedavg, fedavgm:BETA with beta from 0 to below 1, or fedadam:RATE above 0, at most 1")


def stepped(base: GlobalModel, merged: GlobalModel, optimizer: Optimizer, memory: bytes) -> tuple[GlobalModel, bytes]:
    """Step from `base` in the direction of `merged`, and return the model and the optimizer's new state.

    The state is little-endian float32 in the order of `shared_specs`. Pass an empty `memory` in the first round.
    """
    if not optimizer.slots:
        return merged, b""
    base_N = _flat(base)
    held_SN = np.frombuffer(memory, dtype="<f4").reshape(optimizer.slots, -1) if memory else None
    if held_SN is None or held_SN.shape[1] != base_N.size:
        held_SN = np.zeros((optimizer.slots, base_N.size), dtype=np.float32)
    moved_N, kept_SN = optimizer.step(_flat(merged) - base_N, held_SN)
    shared = split_tensors(shared_specs(base.network), base_N + moved_N)
    return replace(merged, shared=shared), kept_SN.astype("<f4").tobytes()


def _flat(model: GlobalModel) -> Float32:
    return np.concatenate([model.shared[spec.name].reshape(-1) for spec in shared_specs(model.network)])


# --- the learning rate schedule `settle`: high while the fleet learns quickly, low afterwards ---
# If the number of rounds is known, the rate follows half a cosine (I. Loshchilov, F. Hutter, "SGDR: Stochastic Gradient
# Descent with Warm Restarts", ICLR 2017, arXiv 1608.03983). Otherwise the rate is multiplied by `FALL` whenever the
# training loss has recently fallen by less than `SLOW` per round.

LOSS_WINDOW: Final = 3
"""Number of rounds over which losses are averaged, because each round selects different devices."""
SLOW: Final = 0.05
FALL: Final = 0.8
BEGUN: Final = 0.8
"""The rate stays high until the loss is below this fraction of chance level, as some networks start slowly."""
LEAST_RATE: Final = 0.02
"""Minimum fraction of the initial rate: low enough for stable versions, high enough to learn from new pictures."""


def rate_of_known_length(number: int, rounds: int) -> float:
    """Return the fraction of the initial learning rate for training round `number` of `rounds`, counted from 1."""
    return LEAST_RATE + (1 - LEAST_RATE) * (1 + cos(pi * (number - 1) / rounds)) / 2


def rate_by_progress(last: float, losses: Sequence[float], classes: int) -> float:
    """Return the fraction of the initial learning rate for the next round, given the previous fraction `last`.

    `losses` are the mean training losses of the last rounds, oldest first, in nats; 2·`LOSS_WINDOW` of them are used.
    """
    if len(losses) < 2 * LOSS_WINDOW:
        return last
    before = fmean(losses[-2 * LOSS_WINDOW : -LOSS_WINDOW])
    now = fmean(losses[-LOSS_WINDOW:])
    has_begun = now < BEGUN * log(classes)
    is_slow = now > before * (1 - SLOW) ** LOSS_WINDOW
    return max(LEAST_RATE, last * FALL) if has_begun and is_slow else last
