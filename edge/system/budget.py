"""The budget that applies to this device: an operator's, which the agent stores for all processes, or its own."""

from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import MEMBERSHIP_FILE
from bitfleet.edge.system.board import processor, read_optional
from bitfleet.edge.system.credit import Limit
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import BURST_S, DAY_S, HOUR_S, Budget, idle_j_per_day
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.spending import Spending

BUDGET_FILE: Final = "budget"


def read_offered(state_dir: Path) -> str:
    """Return the budget of the last `ModelOffer`; empty if it had none."""
    return read_optional(state_dir / BUDGET_FILE)[:64] if (state_dir / MEMBERSHIP_FILE).exists() else ""


def write_offered(state_dir: Path, budget: str) -> bool:
    """Store an offer's budget, and return whether it has changed. Raises OSError."""
    if budget == read_offered(state_dir):
        return False
    write_atomic(state_dir / BUDGET_FILE, budget.encode())
    return True


def budget_in_force(state_dir: Path, own: Budget) -> Budget:
    try:
        return Budget.parse(read_offered(state_dir))
    except ValueError:
        return own


def above_idle_j(budget: Budget, idle_w: float = 0.0) -> float:
    """Return what a budget leaves in a day if this board never sleeps; 0 on mains power."""
    return 0.0 if budget.is_mains else budget.above_idle_j(idle_j_per_day(idle_w or idle_watts(processor())))


def limit_of(
    budget: Budget,
    today: Spending,
    *,
    share: float = 1.0,
    sleep_s: float = 0.0,
    off_w: float = 0.0,
    covers_training: bool = True,
    idle_w: float = 0.0,
) -> Limit | None:
    """Return what a budget allows after the idle power of `today`, at a battery's `share`. None on mains power.

    A device that sleeps for longer than a burst keeps all that it has earned meanwhile. One that stays on plans with
    the `idle_w` that its owner has stated, if any.
    """
    if budget.is_mains:
        return None
    if today.seconds >= HOUR_S and (sleep_s or not idle_w):
        idle_j = (today.idle_mj + today.measured_idle_mj) / MJ_PER_J * DAY_S / today.seconds
    else:
        idle_j = idle_j_per_day(idle_w or idle_watts(processor()))
    j_per_day = budget.above_idle_j(idle_j)
    if budget.includes_idle:
        j_per_day = float(f"{j_per_day:.3g}")  # each change is written to the card
    burst_s = min(DAY_S, max(BURST_S, sleep_s))
    return Limit(budget, share * j_per_day, covers_training, burst_s, off_w if sleep_s else 0.0)
