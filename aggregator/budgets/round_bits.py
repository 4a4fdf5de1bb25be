"""Choose the bits per weight that a round of a rung's training sends up and down, from its devices' budgets.

`aggregator.rates.budget.FedAq` divides one budget of the whole fleet. Here each device has its own, and most of it goes
into computing. A device therefore sends fewer bits only if that pays for one more of the training's rounds.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final, NamedTuple

from bitfleet.aggregator.rates import FIXED
from bitfleet.aggregator.rates.base import HIGHEST
from bitfleet.aggregator.settings.downlink import Downlink
from bitfleet.aggregator.settings.job import Job
from bitfleet.protocol.codec.recipe import Recipe


class Bits(NamedTuple):
    """Bits per weight of an update, and of the changes that devices receive."""

    up: float
    down: float


USUAL: Final = Bits(1.0, 2.0)
FEWEST: Final = Bits(0.5, 1.0)
"""Half a bit has four times the squared error of one bit, and a quarter would have nine times."""


@dataclass(frozen=True, slots=True)
class RoundCost:
    """What a round costs a device, in joules.

    Attributes:
        training_j: its passes over the pictures.
        reserve_j: what any round may add: a download of the whole model, and the work after the last round.
        up_j: each bit per weight of its update.
        down_j: each bit per weight of the changes that it receives.
    """

    training_j: float
    reserve_j: float
    up_j: float
    down_j: float

    def needed_j(self, bits: Bits) -> float:
        """Return what a device must have left to take part."""
        return self.training_j + self.reserve_j + bits.up * self.up_j

    def rounds_within(self, left_j: float, bits: Bits) -> int:
        spare_j = left_j - self.needed_j(bits)
        if spare_j < 0:
            return 0
        each_j = self.training_j + bits.up * self.up_j + bits.down * self.down_j
        return 1 + int(spare_j / each_j) if each_j else 1


def choices(job: Job) -> list[Bits]:
    """List the bits that a job may use, its own first. Only `eden` can send less than a bit."""
    if job.rates != FIXED:
        return [Bits(HIGHEST, HIGHEST)]  # the policy decides after the devices are selected
    return [USUAL] if job.recipes else list(_choices(job.recipe, job.downlink))


@lru_cache(maxsize=8)
def _choices(recipe: str, downlink: str) -> tuple[Bits, ...]:
    up = Recipe.parse(recipe)
    down = Downlink.parse(downlink)
    if not (up.quantizer == "eden" and down.by_steps and down.recipe.is_seeded):
        return (USUAL,)
    own = Bits(up.rate, down.recipe.rate)
    fewest = Bits(min(own.up, FEWEST.up), min(own.down, FEWEST.down))
    return own, Bits(own.up, fewest.down), fewest


def best(job: Job, cost: RoundCost, left_j: float, rounds_left: int) -> Bits:
    """Return the most bits with which a device takes part in as many rounds as it can."""
    return max(choices(job), key=lambda bits: min(rounds_left, cost.rounds_within(left_j, bits)))


def coding(job: Job, chosen: Mapping[str, Bits]) -> dict[str, Any]:
    """Return a round's coding as it is stored. Empty if all devices afford the job's own bits.

    All devices follow one chain of base models, so the downlink has the fewest bits that any of them chose.
    """
    saving = sorted(name for name, bits in chosen.items() if bits != choices(job)[0])
    if not saving:
        return {}
    up = Recipe.parse(job.recipe)
    downlink = Downlink.parse(job.downlink)
    down = min(bits.down for bits in chosen.values())
    least_up = min(bits.up for bits in chosen.values())
    others = " and others" if len(saving) > 1 else ""
    return {
        "up": {name: str(replace(up, rate=bits.up)) for name, bits in chosen.items()},
        "down": str(replace(downlink, recipe=replace(downlink.recipe, rate=down))),
        "reason": f"bits per weight are {least_up:g} up and {down:g} down, for the budget of {saving[0]}{others}",
    }
