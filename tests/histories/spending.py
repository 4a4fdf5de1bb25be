"""What a device's work takes, and the sixth guarantee. It is judged by adding up joules, without the agent's credit."""

from dataclasses import dataclass, field
from typing import NamedTuple

from histories.violation import Code, Violation

from bitfleet.protocol.wire.spending import Use

WAITING_J_PER_DAY = 1.0
INSTALL_J = 0.1
TASK_J = 0.02
"""Sums and scores take this, and an inference for each picture without cached features."""
TRAINING_INFERENCES = 30
"""A task of training takes as much as this many inferences."""
DAY_S = 86_400.0
BURST_S = 3600.0
LEAST_SHARE = 0.05
"""These two are the manual's."""


class Expense(NamedTuple):
    at: float
    use: Use
    joules: float
    could_wait: bool


@dataclass
class Expenses:
    """Those of one device, since the owner last changed its limits."""

    name: str
    entries: list[Expense] = field(default_factory=list)

    def add(self, expense: Expense, limit_j: float | None, training_budget_j: float | None) -> None:
        self.entries = [each for each in self.entries if each.at > expense.at - DAY_S]
        if expense.use is Use.TRAINING and training_budget_j is not None:
            trained_j = sum(each.joules for each in self.entries if each.use is Use.TRAINING)
            if trained_j >= training_budget_j:
                detail = f"{self.name} trains after {trained_j:.2f} J, with a budget of {training_budget_j:g} for that"
                raise Violation(Code.TRAINING_BUDGET, detail)
        elif expense.could_wait and limit_j is not None:
            counted = [each for each in self.entries if training_budget_j is None or each.use is not Use.TRAINING]
            self._check(expense, counted, limit_j)
        self.entries.append(expense)

    def _check(self, new: Expense, counted: list[Expense], limit_j: float) -> None:
        """Work that could wait starts only if no period before it is over its limit."""
        total_j = avoidable_j = 0.0
        for each in reversed(counted):
            total_j += each.joules
            avoidable_j += each.joules * each.could_wait
            period_s = new.at - each.at
            allowed_j = limit_j * (period_s + BURST_S) / DAY_S
            is_over = total_j > allowed_j if new.use is Use.TRAINING else avoidable_j > (1 + LEAST_SHARE) * allowed_j
            if is_over:
                detail = f"{self.name} goes on {new.use} after {total_j:.2f} J in {period_s:g} s of {limit_j:g} J a day"
                raise Violation(Code.OVERSPENT, detail)
