"""A budget as a token bucket. A device earns its budget evenly through the day, and may save up a burst.

Work that is never refused can overdraw the credit. Other work then waits until the debt is repaid.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from math import exp
from typing import Final, Self

from bitfleet.protocol.costs.budget import BURST_S, DAY_S, HOUR_S, LEAST_SHARE, Budget
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.spending import BudgetUse, Spending

LEARNING_FROM: Final = 0.2
LEARNING_UNTIL: Final = 0.1
TRAINING_FROM: Final = 0.35
TRAINING_UNTIL: Final = 0.25
"""The shares of a burst above which work starts, and at which it stops. Answers may use all, and so come first."""
RESERVE: Final = 0.25
"""A device that trains beside richer ones keeps this much more, since the result then waits for its sums and scores."""
WAITING_KNOWN_S: Final = 600.0
"""A shorter time says little about what waiting takes in a day."""


@dataclass(frozen=True, slots=True)
class Limit:
    """A budget as it applies to a device now.

    Attributes:
        j_per_day: what it allows above idle power, at the battery's charge.
        covers_training: false if training has a budget of its own.
        burst_s: how long the device may save up.
        off_w: what a board that sleeps draws between its wakes.
    """

    budget: Budget
    j_per_day: float
    covers_training: bool = True
    burst_s: float = BURST_S
    off_w: float = 0.0

    @property
    def watts(self) -> float:
        return self.j_per_day / DAY_S

    @property
    def burst_j(self) -> float:
        return self.watts * self.burst_s

    def charge_j(self, spent: Spending) -> float:
        """Return what counts against the credit."""
        separate_mj = 0.0 if self.covers_training else spent.training_mj
        return (spent.above_idle_mj - separate_mj) / MJ_PER_J


@dataclass(frozen=True, slots=True)
class Credit:
    """What a device may spend now, and what it has used since its budget was set.

    Attributes:
        left_j: at most a burst. A debt is at most a day's budget.
        learning_j: the same for learning's `LEAST_SHARE`, with which even a busy camera gets new models.
        seconds: since the budget was set.
        hours_j: what was used in the last day, by the number of the hour.
        waiting_j: the overhead of `waiting_s`. Both fade within about a day.
    """

    limit: Limit
    left_j: float
    learning_j: float = 0.0
    seconds: float = 0.0
    hours_j: Mapping[int, float] = field(default_factory=dict)
    waiting_j: float = 0.0
    waiting_s: float = 0.0

    @classmethod
    def full(cls, limit: Limit) -> Self:
        return cls(limit, limit.burst_j)

    def under(self, limit: Limit) -> Self:
        """Apply another limit. A new budget is counted from now, and only a larger one refills the credit."""
        left_j = max(-limit.j_per_day, min(self.left_j, limit.burst_j))
        if limit.budget == self.limit.budget:
            return replace(self, limit=limit, left_j=left_j)
        if limit.j_per_day > self.limit.j_per_day:
            left_j = limit.burst_j
        return type(self)(limit, max(0.0, left_j), waiting_j=self.waiting_j, waiting_s=self.waiting_s)

    def after(self, spent: Spending, *, is_spread: bool = False) -> Self:
        """Return the credit `spent.seconds` later. Unless the work `is_spread` over them, it was done at their end."""
        limit = self.limit
        earned_j = limit.watts * spent.seconds
        charge_j = limit.charge_j(spent)
        most_j = limit.burst_j + charge_j if is_spread else limit.burst_j
        left_j = min(most_j, self.left_j + earned_j) - charge_j
        fading = exp(-spent.seconds / DAY_S)
        return replace(
            self,
            left_j=max(left_j, -limit.j_per_day),
            learning_j=self._learning_after(spent, left_j),
            seconds=self.seconds + spent.seconds,
            hours_j=self._hours_after(spent),
            waiting_j=fading * self.waiting_j + spent.overhead_mj / MJ_PER_J,
            waiting_s=fading * self.waiting_s + spent.seconds,
        )

    def _learning_after(self, spent: Spending, left_j: float) -> float:
        """Learning needs its own share only while it cannot start from the credit."""
        limit = self.limit
        if left_j > LEARNING_FROM * limit.burst_j:
            return 0.0
        saved_j = min(LEAST_SHARE * limit.burst_j, self.learning_j + LEAST_SHARE * limit.watts * spent.seconds)
        return max(saved_j - spent.learning_mj / MJ_PER_J, -LEAST_SHARE * limit.j_per_day)

    def _hours_after(self, spent: Spending) -> dict[int, float]:
        used_j = self.limit.charge_j(spent)
        if self.limit.budget.includes_idle:
            used_j += (spent.idle_mj + spent.measured_idle_mj) / MJ_PER_J * DAY_S / max(DAY_S, spent.seconds)
        now = int((self.seconds + spent.seconds) // HOUR_S)
        hours_j = {hour: joules for hour, joules in self.hours_j.items() if (now - hour) * HOUR_S <= DAY_S}
        return hours_j | {now: hours_j.get(now, 0.0) + used_j}

    @property
    def refill_s(self) -> float:
        """How long it takes to save up a whole burst, if nothing is spent."""
        limit = self.limit
        return (limit.burst_j - self.left_j) / limit.watts if limit.watts else DAY_S

    @property
    def use(self) -> BudgetUse:
        """The figures that every screen shows. The oldest hour counts by its share of the last day."""
        first_hour = (self.seconds - DAY_S) / HOUR_S
        is_known = self.waiting_s >= WAITING_KNOWN_S
        return BudgetUse(
            budget=str(self.limit.budget),
            used_j=sum(joules * min(1.0, hour + 1 - first_hour) for hour, joules in self.hours_j.items()),
            seconds=min(self.seconds, DAY_S),
            waiting_j_per_day=DAY_S * self.waiting_j / self.waiting_s if is_known else 0.0,
        )


def may_learn(credit: Credit | None, *, has_begun: bool = False) -> bool:
    """Whether there is energy for sums, scores and models that can wait. None stands for mains power."""
    if credit is None:
        return True
    burst_j = credit.limit.burst_j
    if has_begun:
        return credit.left_j > LEARNING_UNTIL * burst_j or credit.learning_j > 0
    return credit.left_j > LEARNING_FROM * burst_j or credit.learning_j > LEAST_SHARE * burst_j / 2


def has_surplus(credit: Credit | None, *, has_begun: bool = False, reserve: float = 0.0) -> bool:
    """Whether answers and learning leave energy for training, or for work that the fleet can do without."""
    if credit is None:
        return True
    level = TRAINING_UNTIL if has_begun else TRAINING_FROM
    return credit.left_j > (level + reserve) * credit.limit.burst_j


def saving_s(credit: Credit) -> float:
    """Return how long a paused training has to save up, if the device spends nothing else."""
    return max(0.0, credit.refill_s - (1 - TRAINING_FROM) * credit.limit.burst_s)
