"""Policies without a budget. They choose how updates are encoded, and leave the downlink as the job sets it."""

from collections.abc import Sequence
from dataclasses import dataclass
from math import ceil, log2, sqrt
from typing import Final

from bitfleet.aggregator.rates.base import HIGHEST, LOWEST, PolicyInput, Rates, step_recipe


@dataclass(frozen=True)
class Fixed:
    """Uses the job's recipe and downlink in every round."""

    recipe: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        return self.every(seen.devices)

    def every(self, devices: int) -> Rates:
        return Rates((self.recipe,) * devices, self.downlink, f"{self.recipe} up and {self.downlink} down, fixed")


RESOLUTION: Final = 0.01
"""FedDQ's default step, taken from a public implementation."""


@dataclass(frozen=True)
class FedDq:
    """Quantizes updates in steps of `resolution`, so that they need fewer bits as their range shrinks.

    L. Qu, S. Song, C.-Y. Tsui, "FedDQ: Communication-Efficient Federated Learning with Descending Quantization",
    GLOBECOM 2022, arXiv 2110.02291: every tensor gets b = ⌈log2(range/resolution)⌉ bits. Each device works this out
    locally (`protocol.codec.step`). We do not enforce a minimum of two bits for ranges below the step.
    """

    resolution: float
    coder: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        recipe = step_recipe(self.resolution, self.coder)
        return Rates((recipe,) * seen.devices, self.downlink, f"updates in steps of {self.resolution:g}")


LEVELS: Final = 2
"""AdaQuantFL's default number of levels in the first round."""


@dataclass(frozen=True)
class AdaQuantFl:
    """Adds quantization levels as the loss falls, starting from `levels`.

    D. Jhunjhunwala, A. Gadhikar, G. Joshi, Y. C. Eldar, "Adaptive Quantization of Model Updates for
    Communication-Efficient Federated Learning", ICASSP 2021, arXiv 2102.04487. With s₀ levels in the first round and
    loss F,

        s_k = ⌈ s₀·√(F(w₀)/F(w_k)) ⌉        b_k = ⌈ log2(s_k + 1) ⌉ bits
    """

    levels: int
    coder: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        ratio = seen.loss[0] / seen.loss[-1] if seen.loss and seen.loss[-1] > 0 else 1.0
        levels = ceil(self.levels * sqrt(max(ratio, 0.0)))
        reason = f"{levels} levels, because the loss has fallen to 1/{ratio:.3g}"
        return Rates((f"uniform:{bits_of(levels)}{self.coder}",) * seen.devices, self.downlink, reason)


def bits_of(levels: int) -> int:
    """Return the bits needed for `levels` levels and zero, within the limits of `uniform`."""
    return min(HIGHEST, max(LOWEST, ceil(log2(levels + 1))))


FIRST_LEVELS: Final = 1
SMOOTHING: Final = 0.9
PATIENCE: Final = 0.1
"""DAdaQuant's φ, as a fraction of all rounds."""
HORIZON: Final = 50
"""The number of rounds that DAdaQuant assumes if the job has no limit."""


@dataclass(frozen=True)
class DAdaQuant:
    """Doubles the levels whenever the loss stalls, and gives more levels to devices with more pictures.

    R. Hönig, Y. Zhao, R. Mullins, "DAdaQuant: Doubly-adaptive quantization for communication-efficient Federated
    Learning", ICML 2022, arXiv 2111.00465. q starts at `levels` and doubles when the running loss (ψ = 0.9) has not
    fallen for φ rounds, a tenth of all rounds. With shares w of the pictures, device i gets

        q_i = √(a/b)·w_i^(2/3)        a = Σ w_j^(2/3)        b = Σ w_j²/q²
    """

    levels: int
    coder: str
    downlink: str

    def rates(self, seen: PolicyInput) -> Rates:
        levels = doubled(self.levels, seen.loss, max(1, round(PATIENCE * (seen.rounds or HORIZON))))
        own = [bits_of(round(q)) for q in by_share(levels, seen.shares)]
        reason = f"{levels} levels, {min(own)} to {max(own)} bits by how many pictures a device has"
        return Rates(tuple(f"uniform:{bits}{self.coder}" for bits in own), self.downlink, reason)


def doubled(levels: int, loss: Sequence[float], patience: int) -> int:
    """Return the number of levels after rounds with these losses, at most 2⁸ − 1."""
    running: list[float] = []
    changed = 0
    for number, value in enumerate(loss):
        running.append(value if not running else SMOOTHING * running[-1] + (1 - SMOOTHING) * value)
        waited = number - changed
        if waited >= patience and running[number] >= running[number - patience]:
            levels = min(2 * levels, 2**HIGHEST - 1)
            changed = number
    return levels


def by_share(levels: int, shares: Sequence[float]) -> list[float]:
    """Return per-device levels that need fewer bits than `levels` for everyone, at the same total error."""
    a = sum(share ** (2 / 3) for share in shares)
    b = sum(share**2 for share in shares) / levels**2
    return [sqrt(a / b) * share ** (2 / 3) for share in shares]
