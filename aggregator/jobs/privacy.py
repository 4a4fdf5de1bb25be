"""Differential privacy accounting: how much a private job's models reveal about a single device.

I. Mironov, "Rényi Differential Privacy", CSF 2017, arXiv 1702.07476; ε from it as in C. Canonne, G. Kamath, T. Steinke,
"The Discrete Gaussian for Differential Privacy", NeurIPS 2020, arXiv 2004.00010, proposition 12.
"""

from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache
from math import ceil, exp, inf, sqrt
from typing import Any, Final, Self

import numpy as np
from sqlalchemy import select

from bitfleet.aggregator.jobs.checked import Private
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.merge.fixed_point import Float64
from bitfleet.aggregator.planner.bits.policy import BudgetError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Round, Task
from bitfleet.common.number_formats import figure, plural
from bitfleet.protocol.codec.layout import layout_of_head, layout_of_shared
from bitfleet.protocol.privacy.votes import LARGEST, UNIT, squared_limit

# --- an upper bound on the loss of one round of votes (docs/development/privacy-proof.md has the proof) ---
# With n devices, limits ρ for ‖v‖ and θ for each |v| (`protocol.privacy.votes`), the Rényi divergence of order α
# between the counts with the device's votes and with random ones in their place is at most ρ²·κ(α)/(α − 1) in both
# directions,
#
#     κ(α) = max (E[(1 + θ·g)^β] − 1)/θ²      over β = α and β = 1 − α, and over how many of the other n − 1 devices
#                                             lean as far as they can to 1, the rest leaning as far to 0
#
# where g is the relative difference between a count's probabilities with and without one more vote, so 1 + θ·g is the
# likelihood ratio. Losses add up over rounds. We compute integer orders only: (α − 1)·D is convex, so linear
# interpolation also gives upper bounds.

ORDERS: Final = (*range(2, 33), 64, 128, 256)
"""For an ε of 8 the best order is about 4, for 1 about 20, for 0.1 about 200."""
LEAN: Final = LARGEST / UNIT
"""θ."""
_GRID: Final = np.concatenate([np.linspace(1.05, 32, 600), np.linspace(32, 256, 225)[1:]])
_SPARE: Final = 1 + 1e-9
"""Margin for rounding errors in sums of a thousand doubles."""

NOTHING: Final = np.zeros(len(ORDERS))


def loss(squares: int, devices: int) -> Float64:
    """Return (α − 1) times the divergence of one round, for each α in `ORDERS`.

    Args:
        squares: the largest Σ k² of an update (`votes.squared_limit`).
        devices: the minimum number of votes in any sum.
    """
    return squares / UNIT**2 * _kappa(devices)


def epsilon(total: Float64, delta: float) -> float:
    """Return the smallest ε that holds for a sum of losses."""
    if not total.any():
        return 0.0
    divergence = np.interp(_GRID, (1, *ORDERS), (0, *total)) / (_GRID - 1)
    found = divergence + np.log1p(-1 / _GRID) - np.log(delta * _GRID) / (_GRID - 1)
    return max(0.0, float(found.min()))


def step_for(epsilon_: float, delta: float, rounds: int, clip: float, devices: int) -> float:
    """Return the smallest step that keeps `rounds` rounds within ε."""
    each = _kappa(devices)
    low, high = 0.0, 1.0  # bounds on ρ²
    while epsilon(rounds * high * each, delta) <= epsilon_:
        low = high
        high = 2 * high
    for _ in range(60):
        middle = (low + high) / 2
        low, high = (middle, high) if epsilon(rounds * middle * each, delta) <= epsilon_ else (low, middle)
    return clip / sqrt(low) * (1 + 1e-6)  # margin for rounding each round's limit


@lru_cache(maxsize=8)
def _kappa(devices: int) -> Float64:
    """Return κ for each of `ORDERS`. Row a of axis A is the case in which a other devices lean towards 1."""
    likely = (1 + LEAN) / 2
    leaning = [np.ones(1)]
    for _ in range(devices - 1):
        leaning.append(np.convolve(leaning[-1], (1 - likely, likely)))
    others_AX = np.stack([np.convolve(leaning[a], leaning[devices - 1 - a][::-1]) for a in range(devices)])
    with_one = np.pad(others_AX, ((0, 0), (1, 0)))
    without = np.pad(others_AX, ((0, 0), (0, 1)))
    fair_AX = (with_one + without) / 2
    difference_AX = np.divide(with_one - without, 2 * fair_AX, out=np.zeros_like(fair_AX), where=fair_AX > 0)
    log_ratio_AX = np.log1p(LEAN * difference_AX)
    found = [
        max(float((fair_AX * np.expm1(power * log_ratio_AX)).sum(axis=1).max()) for power in (order, 1 - order))
        for order in ORDERS
    ]
    return np.array(found) * _SPARE / LEAN**2


# --- a job's loss so far, checked against its budget and described for users ---
# A round counts as spent once it is stored, before its offers are sent, even if it later fails. Its row records the
# noise, so the total survives restarts and changed settings.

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
        total: the summed losses of all private rounds, one for each of `ORDERS`.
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
