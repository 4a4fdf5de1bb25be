"""Which budget applies to a device, and what that leaves for answers, labels and training."""

from typing import Final

from aggregator.storage.tables import Device
from protocol.costs.boards import idle_watts
from protocol.costs.budget import MAINS_J_PER_DAY, USUAL_INFERENCES, Budget, idle_j_per_day
from protocol.costs.energy import MJ_PER_J

NO_LIMIT: Final = Budget(joules=MAINS_J_PER_DAY)


def set_by_operator(device: Device) -> Budget | None:
    if device.budget_j_per_day is None:
        return None
    return Budget.parse(device.budget) if device.budget else Budget(joules=device.budget_j_per_day)


def set_budget(device: Device, budget: Budget | None) -> None:
    """Override the device's own budget. None restores it."""
    device.budget_j_per_day = None if budget is None else budget.j_per_day
    device.budget = "" if budget is None else str(budget)


def budget_of(device: Device) -> Budget:
    """Return the operator's budget, or else the device's own. Only from an operator does 0 mean zero."""
    if (budget := set_by_operator(device)) is not None:
        return budget
    info = device.info_or_blank
    try:
        stated = Budget.parse(info.budget)
    except ValueError:  # an older agent states only joules, and a newer one may know more forms
        stated = Budget(joules=info.budget_j_per_day)
    return stated if stated.j_per_day else NO_LIMIT


def waiting_j(device: Device) -> float:
    """Return what a device spends in a day without any work. Without an account, it is assumed never to sleep."""
    report = device.report
    if report.idle_j_per_day:
        return report.idle_j_per_day + report.overhead_j_per_day
    return idle_j_per_day(idle_watts(device.info_or_blank.processor))


def above_idle_j(device: Device) -> float | None:
    """Return what a device may spend on its work in a day at its battery's charge, or None if there is no limit."""
    budget = budget_of(device)
    if budget.is_mains:
        return None
    return device.info_or_blank.budget_share * budget.above_idle_j(waiting_j(device))


def needed_j(device: Device) -> float | None:
    """Return the smallest budget above idle that works at a device's present charge. None if none does."""
    smallest_j = device.choice.smallest_j_per_day
    share = device.info_or_blank.budget_share
    return smallest_j / share if smallest_j and share else None


def pictures_per_day(device: Device) -> int:
    """Return how many answers the budget must cover.

    The account's count replaces the default. It only raises a number that the owner or a camera gave, because it misses
    programs that run the model file themselves, and pictures that a camera skips to save energy.
    """
    info = device.info_or_blank
    counted = device.report.pictures_per_day
    if counted and info.inferences_per_day == USUAL_INFERENCES and not info.camera:
        return counted
    return max(counted, info.inferences_per_day)


def answers_j(device: Device) -> float:
    """Return the daily energy of the answers that were planned for a device."""
    choice = device.choice
    need = choice.alternative(device.precision)
    return 0.0 if need is None else need.energy_mj * answers_per_day(device) / MJ_PER_J


def answers_per_day(device: Device) -> int:
    choice = device.choice
    return min(choice.inferences_per_day, choice.most_per_day or choice.inferences_per_day)


def left_j(device: Device) -> float | None:
    """Return what a day's budget leaves for labels and training, or None if there is no limit."""
    budget = budget_of(device)
    if budget.is_mains:
        return None
    fixed_j = waiting_j(device) if budget.includes_idle else device.report.overhead_j_per_day
    return max(0.0, device.info_or_blank.budget_share * budget.j_per_day - fixed_j - answers_j(device))
