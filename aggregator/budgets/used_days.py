"""A device's day as its account has it, to stand beside the planned one.

Until the account covers a day, the rest of that day is filled in at the present rate of pictures and idling. Labels,
new models and training come in bursts, so they count as they were spent.
"""

from dataclasses import replace
from typing import Final

from bitfleet.aggregator.allocation import allowance
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.costs.inference import Source, daily_j
from bitfleet.protocol.wire.spending import Spending

SHORTEST_S: Final = 30.0
"""Over less time, one picture more or less would decide the rate."""


def used_day(device: Device, network_mj: float = 0.0) -> Day | None:
    """Return None if the device has not reported enough under its present budget.

    The account has one figure for a whole picture. `network_mj` of each are shown as the network's.
    """
    budget = allowance.budget_of(device)
    use = device.report.use
    recent = device.report.recent_spending
    is_known = recent.seconds >= SHORTEST_S or use.seconds >= DAY_S
    if not is_known or use.budget != ("" if budget.is_mains else str(budget)):
        return None
    per_day = recent * (DAY_S / max(recent.seconds, SHORTEST_S))
    pictures_j = per_day.answers_mj / MJ_PER_J
    network_j = min(pictures_j, daily_j(network_mj, per_day.pictures))
    steady = Day(
        per_day.pictures,
        idle_board=Part((per_day.idle_mj + per_day.measured_idle_mj) / MJ_PER_J if budget.includes_idle else 0.0),
        idle_agent=_idle_agent(device, recent),
        reading=Part(pictures_j - network_j),
        network=Part(network_j),
    )
    training_j = 0.0 if _trains_on_own_budget(device) else recent.training_mj / MJ_PER_J
    if budget.is_mains:
        return replace(steady, learning=Part(recent.learning_mj / MJ_PER_J), training=Part(training_j))
    other_j = max(0.0, use.used_j - steady.total_j * use.seconds / DAY_S)
    training_j = min(training_j, other_j)
    return replace(steady, learning=Part(other_j - training_j), training=Part(training_j))


def _idle_agent(device: Device, recent: Spending) -> Part:
    """Until the device has measured idling, starting would pass for it. The prediction fills the rest of the day."""
    if measured_j := device.report.use.waiting_j_per_day:
        return Part(measured_j)
    rest_of_day = max(0.0, 1 - recent.seconds / DAY_S)
    joules = recent.overhead_mj / MJ_PER_J + rest_of_day * allowance.expected_waiting_j(device)
    return Part(joules, Source.PREDICTED if rest_of_day else Source.MODELLED)


def _trains_on_own_budget(device: Device) -> bool:
    info = device.info_or_blank
    return bool(info.offered_training_budget or info.training_budget_j_per_day)
