"""Runs rate policies in a simulation, and models the radio energy of each round (`protocol.costs.channel`).

The run's seed determines how far away the devices are. Updates are sent one by one. Data that all devices of a round
need is broadcast once, at the rate of the farthest device. Data that a device missed earlier is sent only to it.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from typing import Any, Final, Self

from bitfleet.aggregator.rates import FIXED, policy
from bitfleet.aggregator.rates.base import PolicyInput, Rates, Spreads, from_plain, prices_of, side_bytes, to_plain
from bitfleet.aggregator.rates.uplink import Fixed
from bitfleet.protocol.costs.channel import FARTHEST_KM, NEAREST_KM, Channel
from bitfleet.protocol.model.precision import join
from bitfleet.simulation.downlink import Fetched
from bitfleet.simulation.partition import gather
from bitfleet.simulation.seeds import generator
from bitfleet.simulation.setup import Setup

CHANNEL: Final = Channel()


@dataclass(frozen=True)
class Past:
    """The rates, value spreads and energy of each round so far.

    Attributes:
        rates: the recipes of all devices for the last round, and of only the first device for earlier ones.
        weights: spreads of the model before each round.
        updates: spreads of the round's updates, averaged over devices.
        up_mj: radio energy of all devices together.
        down_mj: radio energy of the base station.
    """

    rates: tuple[Rates, ...] = ()
    weights: tuple[Spreads, ...] = ()
    updates: tuple[Spreads, ...] = ()
    up_mj: tuple[float, ...] = ()
    down_mj: tuple[float, ...] = ()

    def then(self, rates: Rates, weights: Spreads, updates: Spreads, up_mj: float, down_mj: float) -> Self:
        return type(self)(
            (*(replace(before, up=before.up[:1]) for before in self.rates), rates),
            (*self.weights, weights),
            (*self.updates, updates),
            (*self.up_mj, up_mj),
            (*self.down_mj, down_mj),
        )

    def to_json(self) -> dict[str, Any]:
        return {
            "rates": [asdict(rates) for rates in self.rates],
            "weights": [to_plain(spreads) for spreads in self.weights],
            "updates": [to_plain(spreads) for spreads in self.updates],
            "up_mj": self.up_mj,
            "down_mj": self.down_mj,
        }

    @classmethod
    def from_json(cls, document: Mapping[str, Any]) -> Self:
        return cls(
            tuple(Rates(**{**rates, "up": tuple(rates["up"])}) for rates in document["rates"]),
            tuple(from_plain(rows) for rows in document["weights"]),
            tuple(from_plain(rows) for rows in document["updates"]),
            tuple(document["up_mj"]),
            tuple(document["down_mj"]),
        )


def decide(setup: Setup, past: Past, loss: Sequence[float], weights: Spreads, devices: Sequence[int]) -> Rates:
    """Choose the encodings of the next round. Raises BudgetError if none fits the budget."""
    if setup.rates == FIXED:  # needs no inputs, so this process need not load the pictures
        return Fixed(setup.recipe, setup.downlink).every(len(devices))
    fleet_km = distances_km(setup)
    parts = gather(setup).parts
    pictures = [len(parts[device]) for device in devices]
    total = sum(pictures)
    seen = PolicyInput(
        number=len(loss) + 1,
        rounds=setup.rounds,
        shares=[count / total for count in pictures],
        loss=loss,
        weights=(*past.weights, weights),
        updates=past.updates,
        spent_j=(sum(past.up_mj) + sum(past.down_mj)) / 1e3,
        last_j=(past.up_mj[-1] / 1e3, past.down_mj[-1] / 1e3) if past.rates else (0.0, 0.0),
        last=past.rates[-1] if past.rates else None,
        fleet=setup.devices,
        prices=prices_of(CHANNEL, [fleet_km[device] for device in devices], fleet_km),
        side_bytes=side_bytes(setup.network, join(setup.precisions), 0),
        decisions=past.rates,
    )
    return policy(setup.rates, setup.recipe, setup.downlink).rates(seen)


def distances_km(setup: Setup) -> list[float]:
    drawn = generator(setup.seed, 0, "distances").uniform(NEAREST_KM, FARTHEST_KM, setup.devices)
    return [float(distance) for distance in drawn]


def spent_mj(setup: Setup, sent_bytes: Mapping[int, int], fetched: Fetched) -> tuple[float, float]:
    """Return the radio energy of one round, for the uplink and the downlink."""
    fleet_km = distances_km(setup)
    up = sum(CHANNEL.up_mj(count, fleet_km[device]) for device, count in sent_bytes.items())
    down = CHANNEL.down_mj(fetched.common_bytes, [fleet_km[device] for device in sent_bytes])
    alone = (
        CHANNEL.down_mj(count - fetched.common_bytes, [fleet_km[device]])
        for device, count in fetched.by_device.items()
        if count > fetched.common_bytes
    )
    return up, down + sum(alone)
