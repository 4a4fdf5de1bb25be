"""Track a job's privacy loss, check it against the budget, and describe it for users.

A round counts as spent once it is stored, before its offers are sent, even if it later fails. Its row records the
noise, so the total survives restarts and changed settings.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from math import ceil, exp, inf, sqrt
from typing import Any, Final, Self

from sqlalchemy import select

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.privacy.loss import NOTHING, epsilon, loss, step_for
from bitfleet.aggregator.jobs.private import Private
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.merge.fixed_point import Float64
from bitfleet.aggregator.planner.bits.policy import BudgetError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Round, Task
from bitfleet.common.number_formats import figure, plural
from bitfleet.protocol.codec.layout import layout_of_head, layout_of_shared
from bitfleet.protocol.privacy.votes import squared_limit

SPREAD: Final = 10.0
"""Minimum step, as a multiple of a clipped update's RMS. Values beyond a quarter of the step are clamped."""
USEFUL: Final = 2.0
"""Above this `Account.noise_ratio`, the model learns little (docs/research/differential-privacy.md)."""


@dataclass(frozen=True, slots=True)
class Noise:
    """The noise parameters of a round's votes, and the minimum number of voting devices."""

    clip: float
    step: float
    least: int

    @classmethod
    def within(cls, private: Private, values: int) -> Self:
        """Return the least noise that the budget allows, with a step large enough for a typical update."""
        needed = step_for(private.epsilon, private.delta, private.rounds, private.clip, private.least)
        return cls(private.clip, max(needed, SPREAD * private.clip / sqrt(values)), private.least)

    @classmethod
    def stored(cls, values: Mapping[str, Any]) -> Self | None:
        """Read the noise from `Round.votes`; return None if the round was not private."""
        return cls(**values) if values else None

    def scaled(self, share: float) -> Self:
        """Scale the noise for smaller updates, as produced by a lower learning rate."""
        return replace(self, clip=share * self.clip, step=share * self.step)

    @property
    def loss(self) -> Float64:
        return loss(squared_limit(self.clip, self.step), self.least)


def values_of(job: Job) -> int:
    """Return the number of values that each device votes on."""
    layout = (layout_of_head if job.trains_classifier_alone else layout_of_shared)(job.architecture)
    return sum(spec.size for spec in layout.specs)


_least_noise: Final = lru_cache(maxsize=16)(Noise.within)
"""Cached, because the search takes as long as several training steps."""


def noise_of_round(job: Job, number: int) -> Noise | None:
    """Return the noise of a round's votes, or None if the job is not private.

    The clip and step shrink with the learning rate, so the smaller updates of late rounds get less noise.
    """
    if job.private is None:
        return None
    return _least_noise(job.private, values_of(job)).scaled(job.learning_rate_for(number) / job.learning_rate)


@dataclass(frozen=True)
class Account:
    """A job's privacy budget and how much of it is spent.

    Attributes:
        private: the budget.
        noise: the noise of the next round.
        rounds: the number of private rounds.
        open_rounds: the number of non-private rounds, for which no ε holds.
        total: the summed losses of all private rounds, one for each of `loss.ORDERS`.
        helpers: the devices that sum masks for secure aggregation. Without any, the aggregator can read each vote.
    """

    private: Private
    noise: Noise
    values: int
    rounds: int
    open_rounds: int
    total: Float64
    helpers: tuple[str, ...] = ()

    @cached_property
    def spent(self) -> float:
        return inf if self.open_rounds else epsilon(self.total, self.private.delta)

    @cached_property
    def rounds_left(self) -> int:
        """How many more rounds fit the budget."""
        low = 0
        high = 2 * self.private.rounds + 1
        while high - low > 1:
            middle = (low + high) // 2
            low, high = (middle, high) if self._after(middle) <= self.private.epsilon else (low, middle)
        return low

    def _after(self, more: int) -> float:
        return inf if self.open_rounds else epsilon(self.total + more * self.noise.loss, self.private.delta)

    @property
    def noise_ratio(self) -> float:
        """The noise of the mean update, relative to the clipping norm."""
        return self.noise.step * sqrt(self.values / self.noise.least) / self.noise.clip

    @property
    def devices_needed(self) -> int:
        """Roughly how many devices a round needs to average out enough noise for learning."""
        return ceil(self.noise.least * max(1.0, self.noise_ratio / USEFUL))


def account(session: JobSession, job: Job) -> Account | None:
    """The account of the session's job; None if it is not private."""
    private = job.private
    if private is None:
        return None
    noise = _least_noise(private, values_of(job))
    drawn = Counter(Noise.stored(votes) for votes in session.scalars(select(Round.votes)) if votes)
    drawn[noise] += private.earlier
    asked = select(Task.round).distinct()
    unprotected = [votes for votes in session.scalars(select(Round.votes).where(Round.number.in_(asked))) if not votes]
    total = sum((count * each.loss for each, count in drawn.items() if each is not None), NOTHING)
    return Account(private, noise, values_of(job), sum(drawn.values()), len(unprotected), total, job.helpers)


def require_budget(session: JobSession, job: Job, number: int) -> Noise | None:
    """Return the noise for the next round, `number`, or None if the job is not private.

    Raises:
        BudgetError: the round would exceed the budget.
    """
    found = account(session, job)
    if found is None:
        return None
    if found.open_rounds:
        raise BudgetError(
            f"{plural(found.open_rounds, 'round')} of this job ran without privacy, so no ε holds for its models:"
            " start a new fleet or job for private training"
        )
    if not found.rounds_left:
        spent = figure(found.spent)
        budget = figure(found.private.epsilon)
        raise BudgetError(
            f"ε = {spent} of {budget} is spent after {plural(found.rounds, 'private round')}, and one more would exceed"
            " it"
        )
    return noise_of_round(job, number)


def summary(found: Account) -> str:
    """Describe how much of the budget is spent and how much is left."""
    budget = figure(found.private.epsilon)
    if found.open_rounds:
        without = plural(found.open_rounds, "round")
        return f"The budget is ε = {budget}, but {without} ran without privacy: no ε holds for these models."
    if not found.rounds:
        return f"The budget of ε = {budget} is unused. It lasts for {plural(found.rounds_left, 'round')}."
    left = f"{plural(found.rounds_left, 'more round')} {'fits' if found.rounds_left == 1 else 'fit'}"
    return f"ε = {figure(found.spent)} of {budget} is spent after {plural(found.rounds, 'round')}. {left} the budget."


def meaning(found: Account) -> str:
    """Describe how much better than chance an observer could guess."""
    if found.open_rounds or not found.rounds:
        return ""
    percent = 100 * best_guess(found)
    return (
        "An observer who sees all models and guesses whether a device's pictures were used, or random votes took"
        f" their place, is correct in at most {percent:.0f} % of cases, compared with 50 % by chance."
    )


def best_guess(found: Account) -> float:
    """Return the success rate of the best guess at even odds: (1 + total variation distance) / 2.

    The distance is at most √(1 − e^(−D)), where D is the divergence of order 1 (Bretagnolle and Huber, 1979), which we
    bound by order 2. It is also at most (e^ε − 1 + 2δ)/(e^ε + 1) for any ε and δ.
    """
    likelier = exp(found.spent)
    distance = min(sqrt(1 - exp(-float(found.total[0]))), (likelier - 1 + 2 * found.private.delta) / (likelier + 1))
    return (1 + distance) / 2


def warning(found: Account) -> str:
    """Return a warning if there is too much noise to learn, otherwise an empty string."""
    if found.noise_ratio <= USEFUL:
        return ""
    more = f", more than the {MAX_UPDATES:,} that a round can have" if found.devices_needed > MAX_UPDATES else ""
    return (
        f"With {plural(found.noise.least, 'device')} per round, noise drowns out learning, so no useful ε is possible"
        f". It takes about {found.devices_needed:,} devices in every round (private.least){more}, or fewer values to"
        " learn."
    )


def assumptions(found: Account) -> list[str]:
    """List the assumptions behind the privacy guarantee."""
    trusted = "The aggregator is trusted, as is anyone who can read its folder: it stores each device's votes."
    if found.helpers:
        helpers = plural(len(found.helpers), "helper")
        trusted = (
            f"The aggregator or one of the {helpers} is honest: only together they could read the votes of a device."
        )
    return [
        trusted,
        f"In every round {found.noise.least} devices or more vote honestly. Colluding devices do not count.",
        "The guarantee covers what a device learned from its pictures, not whether or when it takes part.",
        f"Every device is counted as if it had taken part in every round, and δ = {found.private.delta:g}.",
    ]
