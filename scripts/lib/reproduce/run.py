"""One run of a study, with its tier, label and setup, and its quick version."""

import re
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, Final

import torch

from bitfleet.edge.system.stopwatch import repeat
from bitfleet.edge.training.stepping import step_of
from bitfleet.simulation.setup import TIERS as SIMULATED_TIERS
from bitfleet.simulation.setup import Setup

CNN4: Final = "cnn4:width=1,input=1x28x28,classes=10"
NESTED_CNN4: Final = f"{CNN4},codes=nested"

TIERS: Final = {tier.value: setup for tier, setup in SIMULATED_TIERS.items()}
TIERS["smoke"] = replace(TIERS["smoke"], last=1)  # it has only three rounds, so evaluate only the last

TITLES: Final = {
    "f1": "Tier F1: Fashion-MNIST, IID, all of 10 devices, 25 rounds",
    "f2": "Tier F2: Fashion-MNIST, Dirichlet 0.3, 10 of 50 devices, 40 rounds",
    "z": "Tier Z: FedZip's CNN of 1.20 M parameters, Fashion-MNIST, IID, all of 10 devices",
    "smoke": "Smoke run in place of tier R: width 0.125, 3 of 10 devices, 3 rounds of 5 epochs",
}

QUICK: Final[dict[str, Any]] = {
    "data": "digits",
    "pictures": 0,
    "devices": 3,
    "sampled": 3,
    "epochs": 1,
    "rounds": 2,
    "last": 1,
    "judged": 0,
    "calibration_pictures": 64,
}
"""The settings for --quick, which only shows that everything works."""
QUICK_WIDTH: Final = 0.25
"""Relative to the tier's width."""

TIMED_STEPS: Final = 5
"""The number of training steps that `--plan` times to estimate how long runs take."""
FORWARD_SHARE: Final = 1 / 3
"""Cost of a forward pass, relative to a training step."""
SANDWICH: Final = 3
"""Networks that one step of `mqat` trains."""
TEST_PICTURES: Final = 10_000


@dataclass(frozen=True)
class Run:
    """One run.

    Attributes:
        label: unique within its tier except for the seed.
        faithful: whether the run follows the published scheme exactly. Such runs are optional.
    """

    tier: str
    label: str
    setup: Setup
    faithful: bool = False

    @property
    def seed(self) -> int:
        return self.setup.seed

    @property
    def name(self) -> str:
        return re.sub(r"[^\w.+-]+", "-", f"{self.tier}-{self.label}-s{self.seed}")

    @property
    def estimate_s(self) -> float:
        """Estimated time on one core of this machine."""
        setup = self.setup
        pictures = setup.pictures or 60_000
        share = pictures * setup.sampled / setup.devices
        learned = share * setup.epochs * setup.rounds * (SANDWICH if len(setup.precisions) > 1 else 1)
        measured = TEST_PICTURES + setup.sampled * setup.calibration_pictures
        evaluated = len(setup.evaluate) * setup.evaluated_rounds * measured * FORWARD_SHARE
        return (learned + evaluated) * _picture_s(setup.network, str(setup.precisions[0]), setup.batch)


@cache
def _picture_s(network: str, precision: str, batch: int) -> float:
    """Time a few training steps, and return the seconds per picture."""
    torch.set_num_threads(1)
    return repeat(step_of(network, precision, batch), 0.0, TIMED_STEPS).p50_ms / 1e3 / batch


def tier_setup(tier: str, network: str, **changes: Any) -> Setup:
    return replace(TIERS[tier], network=network, **changes)


def trained(tier: str, label: str, network: str, method: str, precision: str, *evaluate: str, **changes: Any) -> Run:
    """Return a run that is evaluated at the precisions `evaluate`, or else at the one that it trains at."""
    evaluate = evaluate or (precision,)
    return Run(tier, label, tier_setup(tier, network, method=method, precision=precision, evaluate=evaluate, **changes))


def quick(run: Run) -> Run:
    """Return the quick version of a run: digits, a narrow network, two rounds."""
    narrow = re.sub(r"width=([\d.]+)", lambda match: f"width={QUICK_WIDTH * float(match[1]):g}", run.setup.network)
    return replace(run, setup=replace(run.setup, network=narrow, **QUICK))
