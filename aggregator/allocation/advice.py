"""The smallest budget that works for a device, as every screen advises it."""

from collections.abc import Sequence

from aggregator.allocation import allowance
from aggregator.allocation.allowance import expected_waiting_j
from aggregator.allocation.explain import at_least, figure
from aggregator.allocation.limits import ENERGY
from aggregator.storage.records import DeviceChoice
from aggregator.storage.tables import Device
from protocol.costs.budget import J_PER_WH, LEAST_LOOKS, smallest_budget_j
from protocol.costs.energy import MJ_PER_J
from protocol.model.rungs import needs_training, parse_rung


def with_upkeep(device: Device, precision: str, choice: DeviceChoice) -> DeviceChoice:
    """Add waiting, frames and learning to the smallest budget of a new choice, which covers only the network."""
    answers_j = choice.smallest_j_per_day
    if answers_j is None or not allowance.keeps_budget(device):
        return choice
    if _is_excused(device, precision, choice):
        choice |= DeviceChoice(feasible=True)
    if device.info.camera:
        wanted = max(1, choice.inferences_per_day)
        looks = min(wanted, LEAST_LOOKS) if allowance.sleeps(device) else LEAST_LOOKS
        answers_j = looks * (answers_j / wanted + device.info.frame_mj / MJ_PER_J)
    return choice | DeviceChoice(smallest_j_per_day=smallest_budget_j(expected_waiting_j(device), answers_j))


def _is_excused(device: Device, precision: str, choice: DeviceChoice) -> bool:
    """Whether exceeding the budget is no alarm: a camera looks less often, or only predicted waiting is the cause."""
    chosen = choice.alternative(precision)
    if chosen is None or list(chosen.exceeds) != [ENERGY]:
        return False
    if device.info.camera:
        return True
    fits_without_waiting = (choice.smallest_j_per_day or 0.0) <= (allowance.above_idle_j(device) or 0.0)
    return fits_without_waiting and not (allowance.measured_waiting_j(device) or choice.awaited(precision))


def fits_no_precision(device: Device) -> bool:
    return ENERGY in unmet_limits(device)


def unmet_limits(device: Device) -> Sequence[str]:
    """Name the limits that a device exceeds, unless a rung that fits is being prepared.

    A rung that needs training does not count: nobody may afford that, or it may stay too inaccurate.
    """
    chosen = device.choice.alternative(device.precision)
    if chosen is None:
        return ()
    awaited = device.choice.awaited(device.precision)
    return chosen.exceeds if awaited is None or needs_training(parse_rung(awaited.precision)) else ()


def is_too_small(device: Device) -> bool:
    """Whether the device's budget is below the smallest that works."""
    budget = allowance.budget_of(device)
    adapts_sleep = budget.includes_idle and allowance.sleeps(device)
    if adapts_sleep or not allowance.keeps_budget(device):
        return fits_no_precision(device)
    idle_j = allowance.idle_j(device) if budget.includes_idle else 0.0
    return round(budget.j_per_day - idle_j - (allowance.needed_j(device) or 0.0), 6) < 0


def smallest(device: Device, spent_j: float = 0.0) -> str:
    """Format the smallest budget that works and covers `spent_j`, in the unit of the present one. Empty if unknown."""
    idle_j = allowance.idle_j(device) if allowance.budget_of(device).includes_idle else 0.0
    needed_j = allowance.needed_j(device)
    if needed_j is None:
        return ""
    return as_budget(max(needed_j, smallest_budget_j(0.0, spent_j - idle_j)), idle_j / J_PER_WH)


def as_budget(needed_j: float, idle_wh: float) -> str:
    return f"{at_least(idle_wh + needed_j / J_PER_WH)} Wh a day" if idle_wh else f"{at_least(needed_j)} J/day"


def clauses(device: Device) -> list[str]:
    """Return what a budget adds to the reason for the device's choice."""
    if allowance.budget_of(device).is_mains:
        return []
    found = []
    advised = smallest(device) if allowance.keeps_budget(device) and is_too_small(device) else ""
    if waiting_j := expected_waiting_j(device):
        takes = "takes" if allowance.measured_waiting_j(device) else "is predicted to take"
        found.append(f"waiting {takes} another {figure(waiting_j)} J/day")
    if device.info.frame_mj:
        found.append(f"each frame takes {figure(device.info.frame_mj)} mJ")
    if advised:
        found.append(f"the smallest budget that works is {advised}")
    if device.info.budget_share < 1:
        found.append(f"while its battery is low, it may spend only {device.info.budget_share:.0%} of any budget")
    return found
