"""Policies that divide an average of `round_j` joules per round between uplink and downlink by reverse water-filling.

L. Qu, S. Song, C.-Y. Tsui, "FedAQ: Communication-Efficient Federated Edge Learning via Joint Uplink and Downlink
Adaptive Quantization", arXiv 2406.18156. Stochastic uniform quantization of values with range R to b bits has a
squared error of at most R²/4(2ᵇ − 1)². With weights a ∝ R² and prices p per bit,

    minimize Σ aᵢ/(2^bᵢ − 1)²   subject to   Σ pᵢ·bᵢ ≤ E,   lo ≤ bᵢ ≤ hi

With 2ᵇ − 1 ≈ 2ᵇ and no active bound, setting the derivative of the Lagrangian to zero gives

    bᵢ = ½·log2( 2·ln 2·aᵢ / (λ·pᵢ) )

where λ is chosen to spend the budget exactly. Widths beyond a bound are clamped, and the rest are solved again.
So the step R/2ᵇ depends on the price alone: it is constant in time.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from math import ceil, exp, log, log2, sqrt
from typing import Final

import numpy as np

from bitfleet.aggregator.planner.bits.policy import (
    HIGHEST,
    LOWEST,
    BudgetError,
    PolicyInput,
    Rates,
    Spread,
    Spreads,
    reach_of,
    rms_of,
    step_recipe,
)
from bitfleet.aggregator.planner.solver import milp
from bitfleet.common.number_formats import plural
from bitfleet.protocol.codec.recipe import Recipe

GAP: Final = 1e-3
"""Relative optimality gap allowed for integer widths."""


@dataclass(frozen=True, slots=True)
class Term:
    """A quantity to quantize. `weight` is its range² times the importance of its noise; `price` is the cost per bit."""

    weight: float
    price: float

    def noise(self, bits: float) -> float:
        return float(self.weight / (2.0**bits - 1.0) ** 2)


def real_bits(terms: Sequence[Term], budget: float, low: float = LOWEST, high: float = HIGHEST) -> list[float]:
    """Return the best real-valued widths, or `low` for all terms if even that exceeds the budget."""
    bits: dict[int, float] = {}
    left = budget
    while len(bits) < len(terms):
        free = [index for index in range(len(terms)) if index not in bits]
        solved = _unbounded([terms[index] for index in free], left)
        wanted = dict(zip(free, solved, strict=True))
        # If both bounds are violated, only the side with the larger violation is certain to stay at its bound.
        owed = sum(terms[index].price * (low - width) for index, width in wanted.items() if width < low)
        saved = sum(terms[index].price * (width - high) for index, width in wanted.items() if width > high)
        if owed >= saved:
            settled = {index: low for index, width in wanted.items() if width <= low}
        else:
            settled = {index: high for index, width in wanted.items() if width >= high}
        if not settled:
            settled = wanted
        bits |= settled
        left -= sum(terms[index].price * width for index, width in settled.items())
    return [bits[index] for index in range(len(terms))]


def whole_bits(terms: Sequence[Term], budget: float, low: int = LOWEST, high: int = HIGHEST) -> list[int]:
    """Return the best integer widths to within `GAP`, or `low` for all terms if even that exceeds the budget.

    Solved as a mixed-integer program: rounding the closed form is far from optimal where prices differ.
    """
    costs_T = np.array([term.price for term in terms])
    if costs_T.sum() * low >= budget:
        return [low] * len(terms)
    widths_W = np.arange(low, high + 1)
    noise_TW = np.array([[term.noise(float(width)) for width in widths_W] for term in terms])
    # HiGHS also has absolute tolerances. Scaling the objective to about 1 makes them negligible.
    unit = sum(term.noise(width) for term, width in zip(terms, real_bits(terms, budget, low, high), strict=True))
    one_each = np.kron(np.eye(len(terms)), np.ones(len(widths_W)))
    solved = milp(
        noise_TW.ravel() / unit,
        integrality=np.ones(noise_TW.size),
        bounds=(0, 1),
        constraints=[
            (one_each, 1, 1),
            (np.outer(costs_T, widths_W).reshape(1, -1) / budget, -np.inf, 1),
        ],
        options={"mip_rel_gap": GAP},
    )
    return [int(width) for width in widths_W[solved.x.reshape(noise_TW.shape).argmax(axis=1)]]


def _unbounded(terms: Sequence[Term], budget: float) -> list[float]:
    """Solve in closed form, ignoring the bounds. A term with zero weight gets no bits."""
    levels = [0.5 * log2(2.0 * log(2.0) * term.weight / term.price) if term.weight > 0 else -1e6 for term in terms]
    prices = sum(term.price for term in terms)
    half_log_lambda = (sum(term.price * level for term, level in zip(terms, levels, strict=True)) - budget) / prices
    return [level - half_log_lambda for level in levels]


HORIZON: Final = 20
"""The number of rounds to plan ahead if the job has no limit."""
DOWN_COUNTS: Final = 1.0
"""The ratio c_d/c_u. To come within a point of fp32, 1 needs 1.87 J and 0.1 needs 2.23 J (F1, seed 0, 0.15 J/round)."""
_STEEPEST: Final = 1.0
"""Limit on a trend's exponent. Steeper trends are just noise in the first rounds."""


@dataclass(frozen=True)
class FedAq:
    """Chooses uplink and downlink bits jointly, to minimize the error over all rounds.

    The quantization noise of updates is independent and averages out over n devices, while all devices share the noise
    of the broadcast weights. With ranges R, `whole_bits` finds the solution of

        minimize Σ_t  c_u·R_u,t² / (n·(2^b_u,t − 1)²)  +  c_d·R_d,t² / (2^b_d,t − 1)²      within the budget

    Updates shrink as training converges and get fewer bits; weights grow and get more. The paper's constants c_u and
    c_d are unknown for a real network (see `DOWN_COUNTS`).

    Future ranges are extrapolated as a power of the round number, and the problem is solved again before every round.
    The size of `uniform` payloads is known in advance, so the budget is never exceeded. Whatever an entropy coder saves
    goes to later rounds.
    """

    round_j: float
    coder: str = ""

    def rates(self, seen: PolicyInput) -> Rates:
        left = rounds_left(seen)
        left_j = budget_left_j(self.round_j, seen)
        terms = [term for round_terms in _terms(seen, left) for term in round_terms]
        spendable_j = left_j - left * seen.cost_j(0, 0)
        reserve_j = (left - 1) * seen.most_j(LOWEST, LOWEST)
        up, down = whole_bits(terms, spendable_j)[:2]
        while (up, down) != (LOWEST, LOWEST) and seen.cost_j(up, down) + reserve_j > left_j:
            up, down = (up - 1, down) if down == LOWEST or up > down else (up, down - 1)
        if seen.cost_j(up, down) + reserve_j > left_j * (1 + 1e-9):
            raise BudgetError(_over_budget(self.round_j, seen))
        reason = f"{up} bits up and {down} down: {left_j:.3g} J are left for {plural(left, 'round')}"
        return Rates((f"uniform:{up}{self.coder}",) * seen.devices, f"uniform:{down}{self.coder}", reason)


@dataclass(frozen=True)
class FedAqShare:
    """`FedAq` within a share of what 8 bits per weight each way would cost, which suits any network and fleet.

    Earlier rounds count at this round's prices, so devices may come and go without exhausting the budget.
    """

    share: float
    coder: str = ""

    def rates(self, seen: PolicyInput) -> Rates:
        round_j = seen.cost_j(self.share * HIGHEST, self.share * HIGHEST)
        spent_j = sum(seen.cost_j(_bits(each.up[0]), _bits(each.down)) for each in seen.decisions)
        seen = replace(seen, spent_j=spent_j)
        lacking_j = rounds_left(seen) * seen.most_j(LOWEST, LOWEST) - budget_left_j(round_j, seen)
        return FedAq(round_j, self.coder).rates(replace(seen, spent_j=spent_j - max(0.0, lacking_j)))


def _bits(codec: str) -> float:
    """An earlier round may have had another policy, which sent changes."""
    return Recipe.parse(codec.removeprefix("delta:")).rate


def rounds_left(seen: PolicyInput) -> int:
    """Return the number of rounds that share the remaining budget, including this one."""
    return seen.rounds - seen.number + 1 if seen.rounds else HORIZON


def budget_left_j(round_j: float, seen: PolicyInput) -> float:
    """Return the budget left for this and all later rounds."""
    return round_j * (seen.number - 1 + rounds_left(seen)) - seen.spent_j


def expected(history: Sequence[float], ahead: int) -> float:
    """Extrapolate `ahead` rounds by fitting a power law to the history."""
    seen = [(log(number), log(value)) for number, value in enumerate(history, 1) if value > 0]
    if len(seen) < 3:
        return history[-1]
    mean_x, mean_y = (sum(column) / len(seen) for column in zip(*seen, strict=True))
    slope = sum((x - mean_x) * (y - mean_y) for x, y in seen) / sum((x - mean_x) ** 2 for x, _ in seen)
    slope = min(_STEEPEST, max(-_STEEPEST, slope))
    return history[-1] * exp(slope * log((len(history) + ahead) / len(history)))


def _terms(seen: PolicyInput, left: int) -> Iterator[tuple[Term, Term]]:
    """Yield the uplink and downlink terms of each remaining round. At first, weights stand in for updates."""
    ups = _reaches(seen.updates) or _reaches(seen.weights)
    downs = _reaches(seen.weights)
    up_j, down_j = seen.bit_j
    for ahead in range(left):
        up = Term(expected(ups, ahead + 1 if seen.updates else 0) ** 2 / seen.devices, up_j)
        yield up, Term(DOWN_COUNTS * expected(downs, ahead) ** 2, down_j)


def _reaches(history: Sequence[Spreads]) -> list[float]:
    return [reach_of(spreads) for spreads in history]


def _over_budget(round_j: float, seen: PolicyInput) -> str:
    needed = seen.most_j(LOWEST, LOWEST)
    return (
        f"budget {round_j:.4g} J a round, {seen.spent_j:.3g} J spent by round {seen.number}: not enough for"
        f" {LOWEST} bit each way; the smallest that works is {needed:.4g} J a round"
    )


HEAD_BYTES: Final = 9
"""Size of each tensor's header in the `step` codec."""
_FINEST: Final = 1e-7
_COARSEST: Final = 10.0
_HALVINGS: Final = 40


@dataclass(frozen=True)
class FedAqLayers:
    """`FedAq` with a separate bit width for each layer, which amounts to one step size per direction.

    With one term per layer, weighted and priced by its size, the closed form (`real_bits`) gives all layers the same
    step Δ. A layer with range R then needs ⌈log2(R/Δ + 1)⌉ bits, as in `step:Δ`. The two steps have the ratio

        Δ_u/Δ_d = √( n·p_u·c_d / (p_d·c_u) )

    and are as fine as the remaining budget allows. An update's range is not known in advance, so a round may cost
    slightly more than planned. Later rounds make up for it.
    """

    round_j: float
    coder: str = ""

    def rates(self, seen: PolicyInput) -> Rates:
        left_j = budget_left_j(self.round_j, seen)
        left = rounds_left(seen)
        ratio = sqrt(seen.devices * seen.prices.up_j_per_byte * DOWN_COUNTS / seen.prices.down_j_per_byte)
        rounds = list(_rounds(seen, left))
        fixed_j = left * _fixed_j(seen)
        down = _finest(lambda step: fixed_j + sum(_codes_j(seen, *each, ratio * step, step) for each in rounds), left_j)
        if down is None:
            raise BudgetError(
                f"budget {self.round_j:.4g} J a round: expected above {fixed_j / left:.4g}, the fixed overhead"
            )
        reason = (
            f"steps of {ratio * down:.3g} up and {down:.3g} down: {left_j:.3g} J are left for {plural(left, 'round')}"
        )
        up_recipe = step_recipe(ratio * down, self.coder)
        down_recipe = step_recipe(down, self.coder)
        return Rates((up_recipe,) * seen.devices, down_recipe, reason, ratio * down)


def _rounds(seen: PolicyInput, left: int) -> Iterator[tuple[Spreads, Spreads]]:
    """Expected spreads of updates and weights for each remaining round."""
    updates = seen.updates or seen.weights
    for ahead in range(left):
        yield _expected(updates, ahead + 1 if seen.updates else 0), _expected(seen.weights, ahead)


def _expected(history: Sequence[Spreads], ahead: int) -> Spreads:
    rows = zip(*history, strict=True)
    return tuple(Spread(row[-1].size, expected([each.reach for each in row], ahead), row[-1].rms) for row in rows)


def _codes_j(seen: PolicyInput, updates: Spreads, weights: Spreads, up: float, down: float) -> float:
    prices = seen.prices
    return prices.up_j_per_byte * _bytes(updates, up) + prices.down_j_per_byte * _bytes(weights, down)


def _bytes(spreads: Spreads, step: float) -> float:
    return sum(spread.size * bits_of(spread.reach, step) for spread in spreads) / 8


def bits_of(reach: float, step: float) -> int:
    """Return the maximum bits per value for a tensor with this range and step size."""
    return min(HIGHEST, ceil(log2(reach / step + 1)))


def _fixed_j(seen: PolicyInput) -> float:
    """Return the part of a round's cost that does not depend on the steps."""
    heads = HEAD_BYTES * len(seen.weights[-1])
    return seen.cost_j(0, 0) + heads * (seen.prices.up_j_per_byte + seen.prices.down_j_per_byte)


def _finest(cost_j: Callable[[float], float], budget_j: float) -> float | None:
    """The finest step within the budget, to a millionth; None if the coarsest exceeds it."""
    low = log2(_FINEST)
    high = log2(_COARSEST)
    if cost_j(2.0**high) > budget_j:
        return None
    for _ in range(_HALVINGS):
        middle = (low + high) / 2
        low, high = (low, middle) if cost_j(2.0**middle) <= budget_j else (middle, high)
    return 2.0**high


RC: Final = "+rc"
FIRST_UP: Final = "eden:1"
"""The recipe of the first round: one bit per value, with an error that does not depend on the values."""
FIRST_ERROR: Final = 0.571
"""Relative squared error of `FIRST_UP`. It inflates the mean square of decoded values by this fraction."""
FIRST_STEP: Final = 3.0
"""The step size of the second round, as a multiple of the RMS of the first updates."""
EDEN_ERRORS: Final = {0.1: 14.7, 0.25: 5.28, 0.5: 2.14, 1.0: 0.571, 2.0: 0.1335, 3.0: 0.036, 4.0: 0.0095}
"""Relative error by rate (S. Vargaftik et al., "EDEN", ICML 2022). Rates below 1 send 1 bit for a random subset."""
MOVED: Final = 0.5
"""Squared change of the model in a round, relative to that of an update."""
RETURNING: Final = 0.5
"""Error feedback helps if each round selects at least this fraction of the fleet."""
_MAX_FACTOR = 1.5
_MIN_FACTOR = 1 / 1.25
"""Limits on the factor by which a step changes between rounds."""
_SPARE: Final = 0.7
"""Steps shrink if the remaining rounds need less than this share of the budget."""


@dataclass(frozen=True)
class Best:
    """Like `FedAq`, but with error feedback, and codecs whose cost depends on the RMS of values, not their range.

    Three things save energy at equal noise:

    - Uniform codes need log2(R/Δ) bits per value and entropy codes about log2(RMS/Δ) + 2.05; an update's R/RMS is 6 to
      24. So values are range coded (`step:Δ+rc`) or, without a coder, rotated to look Gaussian (`eden`).
    - Devices download the changes to the model instead of its weights.
    - If devices are selected often, both directions use error feedback, so errors are corrected later.

    Minimizing Δ_u²/n + Δ_d² within a budget, where each direction costs p·log2 Δ, gives the constant ratio Δ_u/Δ_d =
    √(n·p_u/p_d). Both steps grow if the remaining rounds would exceed the budget at the previous round's cost, and
    shrink if much of it would be left.
    """

    round_j: float
    coder: str = RC

    def rates(self, seen: PolicyInput) -> Rates:
        return self._steps(seen) if self.coder else self._rotated(seen)

    def _steps(self, seen: PolicyInput) -> Rates:
        if not seen.updates:
            return Rates((FIRST_UP,) * seen.devices, self._down(_first_down(seen)), "steps follow the first updates")
        if seen.last is None or not seen.last.up_step:
            up = FIRST_STEP * rms_of(seen.updates[-1]) / sqrt(1 + FIRST_ERROR)
            reason = f"steps of {FIRST_STEP:g} times the mean size of the first updates"
        else:
            factor = self._factor(seen)
            up = seen.last.up_step * factor
            reason = f"steps {factor:.2f} times those before: {self._left(seen)}"
        recipe = step_recipe(up, self.coder, _feedback(seen))
        return Rates((recipe,) * seen.devices, self._down(up / _ratio(seen)), reason, up)

    def _factor(self, seen: PolicyInput) -> float:
        """Return the factor to apply to the previous step; 1 if spending is on track."""
        needed = sum(seen.last_j) * rounds_left(seen) / max(budget_left_j(self.round_j, seen), 1e-12)
        if _SPARE <= needed <= 1:
            return 1.0
        return min(_MAX_FACTOR, max(_MIN_FACTOR, needed if needed > 1 else needed / _SPARE))

    def _left(self, seen: PolicyInput) -> str:
        left_j = budget_left_j(self.round_j, seen)
        return f"{left_j:.3g} J for {rounds_left(seen)} rounds, of which the last took {sum(seen.last_j):.3g}"

    def _down(self, step: float) -> str:
        return f"delta:{step_recipe(step, self.coder)}"

    def _rotated(self, seen: PolicyInput) -> Rates:
        """The pair of rates with the smallest error within this round's share of the remaining budget."""
        share_j = budget_left_j(self.round_j, seen) / rounds_left(seen)
        pairs = [(up, down) for up in EDEN_ERRORS for down in EDEN_ERRORS]
        able = [pair for pair in pairs if seen.cost_j(*pair) <= share_j] or [(min(EDEN_ERRORS), min(EDEN_ERRORS))]
        up, down = min(able, key=lambda pair: EDEN_ERRORS[pair[0]] / seen.devices + MOVED * EDEN_ERRORS[pair[1]])
        reason = f"{up:g} bits up and {down:g} down: {share_j:.3g} J for this round"
        return Rates((f"{_feedback(seen)}eden:{up:g}",) * seen.devices, f"delta:eden:{down:g}", reason)


def _feedback(seen: PolicyInput) -> str:
    """Enable error feedback if devices are selected again before their residuals go stale."""
    return "ef+" if seen.devices >= RETURNING * seen.fleet else ""


def _ratio(seen: PolicyInput) -> float:
    return sqrt(seen.devices * seen.prices.up_j_per_byte / seen.prices.down_j_per_byte)


def _first_down(seen: PolicyInput) -> float:
    """Step of the first downlink, used only if devices already hold a model."""
    return rms_of(seen.weights[-1]) / 10
