"""A device's day as it is planned, and the limit that its budget sets for the total."""

from dataclasses import replace

from bitfleet.aggregator.allocation import allowance
from bitfleet.aggregator.storage.records import Alternative, DeviceChoice
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.inference import Source, daily_j


def idle_day(device: Device) -> Day:
    """Return the parts of a day that no rung changes."""
    source = Source.MODELLED if allowance.measured_waiting_j(device) else Source.PREDICTED
    return Day(idle_board=Part(_idle_board_j(device)), idle_agent=Part(allowance.expected_waiting_j(device), source))


def _idle_board_j(device: Device) -> float:
    """A board that sleeps adapts its pauses, so that its work always has a share of the budget."""
    budget = allowance.budget_of(device)
    if not budget.includes_idle:
        return 0.0
    idle_j = allowance.idle_j(device)
    return budget.j_per_day - budget.above_idle_j(idle_j) if allowance.sleeps(device) else idle_j


def limit_j(device: Device) -> float | None:
    """Return what a day may take in all, or None on mains power.

    That is the budget, unless a low battery lowers it. A camera still looks with `LEAST_SHARE` if idling leaves less.
    """
    budget = allowance.budget_of(device)
    if budget.is_mains:
        return None
    idle = idle_day(device)
    if allowance.paces_itself(device):
        return idle.waiting_j + (allowance.for_answers_j(device) or 0.0)
    for_work_j = max(0.0, budget.j_per_day - idle.idle_board.joules)
    return budget.j_per_day - (1 - device.info_or_blank.budget_share) * for_work_j


def reading_mj(device: Device, need: Alternative) -> float:
    return device.info_or_blank.frame_mj if need.reading_mj is None else need.reading_mj


def day_at(device: Device, choice: DeviceChoice, need: Alternative, pictures: float | None = None) -> Day:
    """Return the day at one of the precisions of a choice. By default, it has all the pictures that were asked for."""
    pictures = choice.inferences_per_day if pictures is None else pictures
    way = next((each for each in choice.ways if (each.recipe, each.epochs) == (choice.recipe, choice.epochs)), None)
    return replace(
        idle_day(device),
        pictures=pictures,
        reading=Part(daily_j(reading_mj(device, need), pictures)),
        network=Part(daily_j(need.energy_mj, pictures), Source(need.source)),
        learning=Part(way.uplink_j if way else 0.0),
        training=Part(way.training_j if way else 0.0, Source(choice.training_source or Source.PREDICTED)),
    )


def planned_day(device: Device) -> Day | None:
    """Return the day at the chosen precision, with the pictures that a camera can afford."""
    choice = device.choice
    need = choice.alternative(device.precision)
    return None if need is None else day_at(device, choice, need, allowance.answers_per_day(device))


def planned_j(device: Device) -> float | None:
    """Return the total of `planned_day`, without reading the device's long choice."""
    return None if device.planned_work_j is None else idle_day(device).waiting_j + device.planned_work_j


def spare_j(device: Device) -> float | None:
    """Return what the budget leaves for labels and training, or None on mains power."""
    budget = allowance.budget_of(device)
    if budget.is_mains:
        return None
    day = planned_day(device) or idle_day(device)
    is_uncounted = not (allowance.keeps_budget(device) or budget.includes_idle)
    overhead_j = device.report.overhead_j_per_day if is_uncounted else 0.0  # an older agent's plan lacks it
    return max(0.0, device.info_or_blank.budget_share * budget.j_per_day - day.waiting_j - day.pictures_j - overhead_j)
