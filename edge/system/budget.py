"""The budget that applies to this device: an operator's, which the agent stores for all processes, or its own."""

from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import MEMBERSHIP_FILE
from bitfleet.edge.system.board import processor, read_optional
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import Budget, idle_j_per_day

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
