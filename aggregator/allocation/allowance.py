"""Which budget applies to a device, and what its idling and its pictures amount to. `days` adds them up."""

from functools import lru_cache
from typing import Final

from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import (
    LEAST_SHARE,
    MAINS_J_PER_DAY,
    USUAL_INFERENCES,
    Budget,
    idle_j_per_day,
    predicted_waiting_j,
)
from bitfleet.protocol.costs.inference import daily_j
from bitfleet.protocol.wire.tasks import KEEPS_BUDGET

NO_LIMIT: Final = Budget(joules=MAINS_J_PER_DAY)
AWAKE_SHARE: Final = 0.9
"""A board whose account has this share of its idle power does not sleep, whatever it announces."""


def set_by_operator(device: Device) -> Budget | None:
    return device.override


def set_budget(device: Device, budget: Budget | None) -> None:
    """Override the device's own budget. None restores it."""
    device.override = budget


def budget_of(device: Device) -> Budget:
    """Return the operator's budget, or else the device's own. Only from an operator does 0 mean zero."""
    info = device.info_or_blank
    return budget_in_force(device.budget, info.budget, info.budget_j_per_day)


@lru_cache(maxsize=1024)
def budget_in_force(operators: str, own: str, own_j: float) -> Budget:
    """Like `budget_of`, from the stored texts and joules."""
    if operators:
        return Budget.parse(operators)
    try:
        stated = Budget.parse(own)
    except ValueError:  # an older agent states only joules, and a newer one may know more forms
        stated = Budget(joules=own_j)
    return stated if stated.j_per_day else NO_LIMIT


def keeps_budget(device: Device) -> bool:
    return KEEPS_BUDGET in device.info_or_blank.codecs


def paces_itself(device: Device) -> bool:
    """Whether it is a camera that looks only as often as its budget allows."""
    return bool(device.info_or_blank.camera) and keeps_budget(device)


def awake_j(processor: str, sync_s: float, counted_j: float, stated_w: float = 0.0) -> float:
    """Return a day's idle power of a board that stays on, or 0 if it sleeps. `counted_j` is its account's, or 0.

    `sync_s` alone proves nothing: a device on a metered link announces its absences too. The owner's `stated_w`
    comes first, since the account's mean would take a week to follow it.
    """
    published_j = idle_j_per_day(stated_w or idle_watts(processor))
    if sync_s and counted_j < AWAKE_SHARE * published_j:
        return 0.0
    return idle_j_per_day(stated_w) or counted_j or published_j


def _awake_j(device: Device) -> float:
    info = device.info_or_blank
    return awake_j(info.processor, info.sync_s, device.report.idle_j_per_day, info.idle_w)


def sleeps(device: Device) -> bool:
    return not _awake_j(device)


def idle_j(device: Device) -> float:
    """Return a day's idle power, with an older agent's overhead. Without an account, the board is assumed to be on."""
    report = device.report
    info = device.info_or_blank
    if not report.idle_j_per_day or (info.idle_w and not sleeps(device)):
        return idle_j_per_day(info.idle_w or idle_watts(info.processor))
    return report.idle_j_per_day + (0.0 if keeps_budget(device) else report.overhead_j_per_day)


def is_below_idle(device: Device) -> bool:
    """Whether the device could keep its budget only by sleeping, and does not sleep."""
    return device.has_info and budget_of(device).is_below_idle(_awake_j(device))


def measured_waiting_j(device: Device) -> float:
    """Return what its processes take in a day without any work; 0 until the device has measured that."""
    return device.report.waiting_j_per_day if keeps_budget(device) else 0.0


def expected_waiting_j(device: Device) -> float:
    """Return what its processes take in a day, measured or else predicted; 0 for an agent that keeps no budget.

    The prediction is for a board that stays on, so one that sleeps has none.
    """
    if not keeps_budget(device) or sleeps(device):
        return measured_waiting_j(device)
    info = device.info
    return measured_waiting_j(device) or predicted_waiting_j(info.processor, has_camera=bool(info.camera))


def above_idle_j(device: Device) -> float | None:
    """Return what a device may spend on its work in a day at its battery's charge, or None if there is no limit."""
    budget = budget_of(device)
    if budget.is_mains:
        return None
    return device.info_or_blank.budget_share * budget.above_idle_j(idle_j(device))


def for_answers_j(device: Device) -> float | None:
    """Return what waiting leaves of `above_idle_j`."""
    limit_j = above_idle_j(device)
    if limit_j is None:
        return None
    return max(limit_j - expected_waiting_j(device), LEAST_SHARE * limit_j if paces_itself(device) else 0.0)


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


def answers_per_day(device: Device) -> int:
    choice = device.choice
    return min(choice.inferences_per_day, choice.most_per_day or choice.inferences_per_day)


def for_model_j(device: Device) -> float | None:
    """Return what waiting, and reading the pictures or frames, leave for the network."""
    limit_j = for_answers_j(device)
    return None if limit_j is None else max(0.0, limit_j - frames_j(device))


def frames_j(device: Device) -> float:
    return daily_j(device.info_or_blank.frame_mj, pictures_per_day(device))
