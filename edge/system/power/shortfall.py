"""Finds a budget that a board exceeds without doing any work. Every command that takes a budget warns from here."""

from dataclasses import dataclass
from typing import Final

from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.budget import budget_in_force
from bitfleet.edge.system.power import halt, policy
from bitfleet.edge.system.power.battery import off_watts
from bitfleet.protocol.costs.boards import Board, board_of
from bitfleet.protocol.costs.budget import J_PER_WH, Budget, idle_j_per_day

OWN_TIMER: Final = "switch the board off between wakes, and let a timer run the command with --once --sleep 600"
SLEEP_SETTING: Final = "switch the board off between wakes: sleep_s = 600, or --once --sleep 600 with your own timer"


@dataclass(frozen=True, slots=True)
class Shortfall:
    """Why a budget cannot be kept, and what would help."""

    detail: str
    advice: str

    def __str__(self) -> str:
        return f"{self.detail}. To fix that, {self.advice}"


def shortfall(
    budget: Budget, board: Board, name: str, *, off_w: float | None, wake_j: float, remedy: str
) -> Shortfall | None:
    """Compare a budget with the least that a board uses. `off_w` is None if it stays on, and then `remedy` helps."""
    if off_w is None:
        least_j = idle_j_per_day(board.idle_w)
        state = "while idle"
    else:
        least_j = idle_j_per_day(off_w) + (wake_j or policy.wake_j(board)) + policy.sync_j(board)
        state = f"with one wake and {off_w:g} W while asleep"
        remedy = "use an add-on that cuts the power (sleep_command, off_w)"
    if not budget.is_below_idle(least_j):
        return None
    detail = f"the budget of {budget} cannot be kept: {name} uses about {least_j / J_PER_WH:.3g} Wh a day {state}"
    if days := budget.battery_days(least_j):
        detail += f", so the battery lasts at most {days:.1f} days"
    return Shortfall(detail, f"raise the budget, or {remedy}")


def own_shortfall(config: Config, *, has_timer: bool) -> Shortfall | None:
    """Check the budget in force on this device. With `has_timer`, it may sleep without `bitfleet-sleep.service`."""
    found = halt.load()
    sleeps = has_timer if found is None else not found.stays_on
    short = shortfall(
        budget_in_force(config.state_dir, config.own_budget),
        board_of(processor(), config.idle_w),
        "this board",
        off_w=off_watts(config) if sleeps else None,
        wake_j=config.wake_j,
        remedy=OWN_TIMER if config.sleep_s else SLEEP_SETTING,
    )
    if short and found and found.problem:
        return Shortfall(short.detail, f"raise the budget, or solve this: {found.problem}")
    return short
