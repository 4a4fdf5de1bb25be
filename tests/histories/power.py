"""A device's budgets and credit on the simulated clock, as `edge.agent.budgeting` keeps them in the account."""

from dataclasses import dataclass, field, replace

from histories.spending import DAY_S, WAITING_J_PER_DAY

from bitfleet.edge.agent.policy import Energy
from bitfleet.edge.system.account import limit_of
from bitfleet.edge.system.credit import Credit
from bitfleet.protocol.costs.budget import MAINS, Budget
from bitfleet.protocol.wire.messages import ModelOffer
from bitfleet.protocol.wire.spending import NOTHING, Spending, Use


@dataclass
class Power:
    """The budgets are those of the last `ModelOffer`. `trained` has the times and joules of its training."""

    budget: str = ""
    training_budget: str = ""
    energy: Energy = field(default_factory=Energy)
    now_s: float = 0.0
    trained: list[tuple[float, float]] = field(default_factory=list)

    def on_offer(self, offer: ModelOffer) -> bool:
        has_changed = (offer.budget, offer.training_budget) != (self.budget, self.training_budget)
        self.budget = offer.budget
        self.training_budget = offer.training_budget
        return has_changed

    def set_limit(self, share: float) -> None:
        training_j = Budget.parse(self.training_budget).j_per_day if self.training_budget else None
        limit = limit_of(Budget.parse(self.budget or MAINS), NOTHING, share=share, covers_training=training_j is None)
        before = self.energy.credit
        credit = limit and (before.under(limit) if before else Credit.full(limit))
        self.energy = replace(self.energy, training_budget_j=training_j).with_credit(credit)

    def pass_time(self, seconds: float, answers_j_per_day: float) -> None:
        self.now_s += seconds
        self.trained = [(at_s, joules) for at_s, joules in self.trained if at_s > self.now_s - DAY_S]
        day = Spending(seconds=DAY_S, overhead_mj=1000 * WAITING_J_PER_DAY, answers_mj=1000 * answers_j_per_day)
        self._book(day * (seconds / DAY_S))

    def spend(self, use: Use, joules: float) -> None:
        if use is Use.TRAINING:
            self.trained.append((self.now_s, joules))
        self._book(Spending.of(use, 1000 * joules))

    def _book(self, spent: Spending) -> None:
        credit = self.energy.credit and self.energy.credit.after(spent, is_spread=True)
        self.energy = replace(self.energy, trained_j=sum(joules for _, joules in self.trained)).with_credit(credit)
