"""Choose a round's rates from the rounds before it, whether the database or a simulation's checkpoint keeps them."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.rates.base import Policy, PolicyInput, Rates, Spreads, prices_of
from bitfleet.protocol.costs.channel import Channel
from bitfleet.protocol.costs.energy import MJ_PER_J

CHANNEL: Final = Channel()


@dataclass(frozen=True, slots=True)
class MergedRound:
    """A finished round of training.

    Attributes:
        weights: the spreads of the model before it.
        updates: those of its updates, averaged over devices.
        loss: the mean training loss.
        up_mj: the modelled radio energy of all updates.
        down_mj: that of the base models.
    """

    rates: Rates
    weights: Spreads
    updates: Spreads
    loss: float
    up_mj: float
    down_mj: float


@dataclass(frozen=True, slots=True)
class NextRound:
    """The round whose rates are chosen.

    Attributes:
        samples: the pictures of each selected device.
        distances_km: the distance of each from the base station.
        fleet_km: that of every device of the fleet.
        rounds_left: including this one; 0 without a limit.
        side_bytes: the sizes of an update and of a whole model, without weights.
    """

    weights: Spreads
    samples: Sequence[int]
    distances_km: Sequence[float]
    fleet_km: Sequence[float]
    rounds_left: int
    side_bytes: tuple[int, int]


def choose_rates(policy: Policy, merged: Sequence[MergedRound], upcoming: NextRound, spent_mj: float) -> Rates:
    """Ask a policy. `spent_mj` includes the energy of rounds that were not merged. Raises BudgetError."""
    total = sum(upcoming.samples)
    last = merged[-1] if merged else None
    seen = PolicyInput(
        number=len(merged) + 1,
        rounds=upcoming.rounds_left and len(merged) + upcoming.rounds_left,
        shares=[count / total for count in upcoming.samples],
        loss=[each.loss for each in merged],
        weights=[*(each.weights for each in merged), upcoming.weights],
        updates=[each.updates for each in merged],
        spent_j=spent_mj / MJ_PER_J,
        last_j=(last.up_mj / MJ_PER_J, last.down_mj / MJ_PER_J) if last else (0.0, 0.0),
        last=last.rates if last else None,
        fleet=len(upcoming.fleet_km),
        prices=prices_of(CHANNEL, upcoming.distances_km, upcoming.fleet_km),
        side_bytes=upcoming.side_bytes,
        decisions=[each.rates for each in merged],
    )
    return policy.rates(seen)
