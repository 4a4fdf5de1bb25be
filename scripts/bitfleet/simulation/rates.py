"""The radio cell of a simulation: what the rate policy sees of it, and the energy of each round.

The run's seed determines how far away the devices are. Updates are sent one by one. Data that all devices of a round
need is broadcast once, at the rate of the farthest device. Data that a device missed earlier is sent only to it.
"""

from collections.abc import Mapping, Sequence

from bitfleet.aggregator.planner.bits.choice import CHANNEL, MergedRound, NextRound, choose_rates
from bitfleet.aggregator.planner.bits.policy import Rates, Spreads, side_bytes
from bitfleet.aggregator.planner.bits.rates import Fixed, policy
from bitfleet.protocol.costs.traffic import FARTHEST_KM, NEAREST_KM
from bitfleet.protocol.model.precision import join
from bitfleet.simulation.downlink import Fetched
from bitfleet.simulation.partition import gather
from bitfleet.simulation.seeds import generator
from bitfleet.simulation.setup import Setup


def decide(setup: Setup, past: Sequence[MergedRound], weights: Spreads, devices: Sequence[int]) -> Rates:
    """Choose the encodings of the next round. Raises BudgetError if none fits the budget."""
    chosen = policy(setup.rates, setup.recipe, setup.downlink)
    if isinstance(chosen, Fixed):  # needs no inputs, so this process need not load the pictures
        return chosen.every(len(devices))
    fleet_km = distances_km(setup)
    parts = gather(setup).parts
    upcoming = NextRound(
        weights,
        samples=[len(parts[device]) for device in devices],
        distances_km=[fleet_km[device] for device in devices],
        fleet_km=fleet_km,
        rounds_left=setup.rounds - len(past),
        side_bytes=side_bytes(setup.network, join(setup.precisions), 0),
    )
    spent_mj = sum(each.up_mj for each in past) + sum(each.down_mj for each in past)
    return choose_rates(chosen, past, upcoming, spent_mj)


def distances_km(setup: Setup) -> list[float]:
    drawn = generator(setup.seed, 0, "distances").uniform(NEAREST_KM, FARTHEST_KM, setup.devices)
    return [float(distance) for distance in drawn]


def radio_mj(setup: Setup, sent_bytes: Mapping[int, int], fetched: Fetched) -> tuple[float, float]:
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
