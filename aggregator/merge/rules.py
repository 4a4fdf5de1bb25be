"""Robust aggregation rules, for n updates of which at most f are malicious.

    median, trimmed     D. Yin, Y. Chen, K. Ramchandran, P. Bartlett, "Byzantine-Robust Distributed Learning: Towards
                        Optimal Statistical Rates", ICML 2018, arXiv 1803.01498: each coordinate separately
    krum                P. Blanchard, E. M. El Mhamdi, R. Guerraoui, J. Stainer, "Machine Learning with Adversaries:
                        Byzantine Tolerant Gradient Descent", NIPS 2017: the update nearest to its neighbours
    multi-krum          the mean of the best n − f − 2 (G. Damaskinos et al., "AggregaThor", MLSys 2019)

    rule         holds while          costs
    median       f < n/2              reads every value; discards the most variation among honest devices
    trimmed:β    f ≤ β·n, β < ½       reads every value; the mean of n − 2βn values is nearer to the plain mean
    krum:f       n ≥ 2f + 3           n² distances; learns from one device per round
    multi-krum:f n ≥ 2f + 3           n² distances

No rule weights updates by their pictures, because a device that claimed millions would outvote all others.
`robust` applies a rule to a round.
"""

import re
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from math import floor, hypot
from statistics import median
from typing import Final, Protocol, Self

import numpy as np

from bitfleet.aggregator.merge import MergeError
from bitfleet.aggregator.merge.fixed_point import Float64
from bitfleet.protocol import plugins
from bitfleet.protocol.codec.coded import Coded, Dense, RotatedSigns, Signs
from bitfleet.protocol.codec.payload import CodedPayload
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.codec.together import Grouped, Ranged
from bitfleet.protocol.model.precision import Float32

_TOLERANCE: Final = 1e-9
"""Tolerance for products such as 0.29 · 100, which fall just below an integer in floating point."""


class Coordinates(Protocol):
    """A rule that works on each coordinate separately."""

    def settle(self, values_BK: Float32 | Float64) -> Float64:
        """Combine K values of each of B coordinates, float64[B]; the order of the values does not matter."""
        ...


class Selection(Protocol):
    """A rule that accepts some updates and rejects the others."""

    def scores(self, squares_KK: Float64) -> Float64:
        """Score each of K updates by its distance from its neighbours, float64[K], given squared distances.

        Raises:
            MergeError: too few updates for the rule.
        """
        ...

    def chosen(self, scores_K: Float64) -> list[int]:
        """Indices of the accepted updates, ascending."""
        ...


@dataclass(frozen=True, slots=True)
class Median:
    """The middle value, or the mean of the middle two."""

    def settle(self, values_BK: Float32 | Float64) -> Float64:
        return _middle(values_BK, (values_BK.shape[1] - 1) // 2)


@dataclass(frozen=True, slots=True)
class TrimmedMean:
    """The mean without the ⌊β·K⌋ largest and the ⌊β·K⌋ smallest values."""

    share: float

    def settle(self, values_BK: Float32 | Float64) -> Float64:
        return _middle(values_BK, count_of(self.share, values_BK.shape[1]))


def _middle(values_BK: Float32 | Float64, cut: int) -> Float64:
    """The mean without the `cut` largest and smallest values, summed in order of size."""
    count = values_BK.shape[1]
    sorted_BK = np.sort(values_BK, axis=1)
    return sorted_BK[:, cut : count - cut].sum(axis=1, dtype=np.float64) / (count - 2 * cut)


@dataclass(frozen=True, slots=True)
class Krum:
    """Selects the update closest to its n − f − 2 nearest neighbours or, with `several`, the best n − f − 2.

    `attackers` is f: a number of updates or, if below 1, a fraction of them.
    """

    attackers: float
    several: bool = False

    def scores(self, squares_KK: Float64) -> Float64:
        """Sums of squared distances to the n − f − 2 nearest others.

        Raises:
            MergeError: fewer than 2f + 3 updates.
        """
        count = len(squares_KK)
        neighbours = count - self._tolerated(count) - 2
        others_KK = squares_KK[~np.eye(count, dtype=bool)].reshape(count, count - 1)
        return np.sort(others_KK, axis=1)[:, :neighbours].sum(axis=1)

    def chosen(self, scores_K: Float64) -> list[int]:
        """Return the indices of the lowest scores. Ties go to the earlier update."""
        count = len(scores_K)
        wanted = count - self._tolerated(count) - 2 if self.several else 1
        return sorted(np.argsort(scores_K, kind="stable")[:wanted].tolist())

    def _tolerated(self, count: int) -> int:
        share = self.attackers < 1
        few = min(count_of(self.attackers, count), (count - 3) // 2) if share else int(self.attackers)
        needed = 2 * max(few, 0) + 3
        if count < needed:
            raise MergeError(f"{'multi-' if self.several else ''}krum of {count} updates: expected at least {needed}")
        return few


def count_of(share: float, count: int) -> int:
    return floor(share * count + _TOLERANCE)


MEAN: Final = "mean"
OF_THE_ROUND: Final = "median"
EXPECTED: Final = (
    "mean, clip:NORM or clip:median, median, trimmed:SHARE, krum:F, multi-krum:F or plugin:NAME, or clip:… + one of"
    " the last five"
)
MOST_ATTACKERS: Final = 510
"""2f + 3 updates have to fit in a round."""
_NUMBER: Final = re.compile(r"\d{1,6}(\.\d{1,6})?")
_AMOUNTS: Final[dict[str, Callable[[float], bool]]] = {
    "median": lambda amount: not amount,
    "trimmed": lambda amount: 0 < amount < 0.5,
    "krum": lambda amount: 0 < amount < 0.5 or (amount.is_integer() and 1 <= amount <= MOST_ATTACKERS),
}
_AMOUNTS["multi-krum"] = _AMOUNTS["krum"]


@dataclass(frozen=True, slots=True)
class Merging:
    """The parsed `merge` setting of a job.

        mean                     weighted by the number of pictures that devices report (`aggregator.merge`)
        clip:NORM, clip:median   the mean after clipping updates to a norm, or to the round's median norm
        median, trimmed:β, krum:f, multi-krum:f         f is a number of devices or, if below 1, a fraction
        plugin:NAME              a user's rule, which gets whole updates
        clip:…+RULE              one of these five rules, applied to clipped updates

    Only `mean`, including votes, can be computed from partial sums. The others need every individual update.

    Attributes:
        clip: the maximum norm; 0 for the round's median norm, None for no limit.
        rule: the name of the robust rule, or `mean`.
        amount: the fraction trimmed at each end, or the number of attackers.
    """

    clip: float | None = None
    rule: str = MEAN
    amount: float = 0.0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read the setting.

        Raises:
            ValueError: there is no such rule; the message lists them.
        """
        first, plus, rest = text.partition("+")
        kind, _, norm = first.partition(":")
        clip = 0.0 if norm == OF_THE_ROUND else _number(norm) or None
        if text == MEAN:
            return cls()
        if kind == "clip" and clip is not None and bool(plus) == bool(rest):
            return cls(clip, *_rule(rest)) if rest else cls(clip)
        if plus or kind == "clip":
            raise ValueError(f"expected {EXPECTED}")
        return cls(None, *_rule(text))

    def __str__(self) -> str:
        clip = "" if self.clip is None else f"clip:{_plain(self.clip) if self.clip else OF_THE_ROUND}"
        rule = "" if self.rule == MEAN else f"{self.rule}:{_plain(self.amount)}" if self.amount else self.rule
        return "+".join(filter(None, (clip, rule))) or MEAN

    @property
    def is_plain(self) -> bool:
        """Whether it is the mean weighted by pictures, without clipping."""
        return self.rule == MEAN and self.clip is None

    @property
    def is_plugin(self) -> bool:
        return self.rule.startswith(plugins.PREFIX)

    @property
    def why_single(self) -> str:
        """The reason why individual updates are needed; empty if partial sums are enough."""
        if self.is_plain:
            return ""
        if self.rule == MEAN:
            return "updates are clipped, and weigh no more than the round's median device"
        return f"{self.rule} compares updates with each other"

    @property
    def coordinates(self) -> Coordinates | None:
        """The rule, if it works on single coordinates."""
        rules: dict[str, Coordinates] = {"median": Median(), "trimmed": TrimmedMean(self.amount)}
        return rules.get(self.rule)

    @property
    def selection(self) -> Selection | None:
        """The rule, if it selects whole updates."""
        kinds = {"krum": False, "multi-krum": True}
        return Krum(self.amount, several=kinds[self.rule]) if self.rule in kinds else None

    @property
    def for_profiles(self) -> Coordinates:
        """The rule for steps and moments, which may be malicious even in an update that Krum selected."""
        return self.coordinates or Median()

    @property
    def least(self) -> int:
        """The minimum number of updates: 2f + 3 if the rule specifies f attackers, otherwise 1."""
        return 2 * int(self.amount) + 3 if self.selection is not None and self.amount >= 1 else 1

    def objection(self, recipe: Recipe) -> str:
        """Return why this rule cannot merge updates of `recipe`, or an empty string if it can."""
        if self.coordinates is None:
            return ""
        rare = recipe.share < 1 or recipe.quantizer == "step" or (recipe.quantizer == "eden" and recipe.rate < 1)
        return f"most values of {recipe} are zero, so {self.rule} would return zero for them" if rare else ""


def _rule(text: str) -> tuple[str, float]:
    if plugins.SETTING.fullmatch(text):
        return text, 0.0
    name, colon, number = text.partition(":")
    amount = _number(number)
    if name not in _AMOUNTS or bool(colon) != (name != "median") or not _AMOUNTS[name](amount):
        raise ValueError(
            f"expected {EXPECTED}; SHARE is above 0 and below 0.5, F such a share of the round or 1 to"
            f" {MOST_ATTACKERS} devices"
        )
    return name, amount


def _number(text: str) -> float:
    """Parse a number, or return 0 if the text is invalid."""
    return float(text) if _NUMBER.fullmatch(text) else 0.0


def _plain(number: float) -> str:
    return f"{number:.6f}".rstrip("0").rstrip(".")


# --- clip the norm of updates, to limit how far a single device can move the model ---
# Z. Sun, P. Kairouz, A. T. Suresh, H. B. McMahan, "Can You Really Backdoor Federated Learning?", 2019, arXiv
# 1911.07963: Δ·min(1, τ/‖Δ‖), over all shared tensors together. Clipping alone has no breakdown point: f of n clipped
# updates can still move the mean by τ·f/n. Using the median norm as τ needs no tuning, and works while fewer than half
# of the updates are malicious.
#
# Updates are still weighted by their number of pictures. Devices can lie about it, so it is capped at the median.


def norm_of(update: CodedPayload) -> float:
    """Euclidean norm of an update's shared tensors, or an upper bound; steps and moments do not count."""
    shared = [part for part in update.header.layout.delta_segments if not part.profile]
    sides = [update.deltas.part(segment.tensors, segment.place).norm() for segment in shared]
    return hypot(*sides, *(coded.norm() for coded in update.weights.values()))


def whole_norm(update: CodedPayload) -> float:
    """Euclidean norm of all deltas, steps included, or an upper bound; moments do not count."""
    weights = [coded.norm() for coded in update.apart.values()] if update.run is None else [update.run.norm()]
    return hypot(update.deltas.norm(), *weights)


def factors(norms_K: Float64, limit: float | None) -> Float64:
    """Return each update's clipping factor, float64[K]. `limit` is None for no clipping, 0 for the median norm."""
    if limit is None or not norms_K.size:
        return np.ones_like(norms_K)
    most = limit or float(np.median(norms_K))
    return np.divide(most, norms_K, out=np.ones_like(norms_K), where=norms_K > most)


def weights(samples: Sequence[int]) -> list[int]:
    """Cap each update's number of pictures at the median."""
    most = int(np.median(samples)) if samples else 0
    return [min(count, most) for count in samples]


def scaled(update: CodedPayload, factor: float) -> CodedPayload:
    """Multiply an update's deltas by `factor`, without decoding them if possible. Moments are unchanged."""
    if factor == 1:
        return update
    run = update.run and replace(update.run, scales_B=update.run.scales_B * np.float32(factor))
    apart = {name: _scaled(coded, factor) for name, coded in update.apart.items()}
    return replace(update, run=run, apart=apart, deltas=_grouped(update.deltas, factor))


def _scaled(coded: Coded, factor: float) -> Coded:
    match coded:
        case Signs():
            return replace(coded, scale=coded.scale * factor)
        case RotatedSigns():
            return replace(coded, scales_B=coded.scales_B * np.float32(factor))
        case _:
            return Dense(coded.values() * np.float32(factor))


def _grouped(deltas: Grouped, factor: float) -> Grouped:
    if isinstance(deltas, Ranged):
        return replace(deltas, low_S=deltas.low_S * factor, high_S=deltas.high_S * factor)
    return Dense(deltas.values() * np.float32(factor))


# --- outliers among a round's updates, and when a device has sent too many ---
# Each update's norm, or its distance from the result of a robust rule, gets the robust z-score
#
#     z = (x − median) / max(1.4826·MAD, median/20)
#
# among updates of the same precision, whose sizes are comparable. Scores above 3.5 are outliers (B. Iglewicz, D. C.
# Hoaglin, 1993). The median and MAD (median absolute deviation) are reliable while fewer than half of the updates are
# malicious. The floor prevents false alarms when all updates are nearly equal.

NO_STRIKES: Final = "off"
LEAST_COMPARED: Final = 5
"""Minimum number of comparable updates for outlier detection. With only four, two attackers would be half."""
FAR: Final = 3.5
_NORMAL: Final = 1.4826
"""Ratio of a normal distribution's standard deviation to its MAD."""
_FLOOR: Final = 0.05
_STRIKES_FORM: Final = re.compile(r"(\d{1,3})/(\d{1,3})")


@dataclass(frozen=True, slots=True)
class Strikes:
    """Quarantine a device after strikes in `wanted` of its last `window` rounds. 0 of 0 means never."""

    wanted: int = 0
    window: int = 0

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `off` or `k/m`; raise ValueError for anything else."""
        if text == NO_STRIKES:
            return cls()
        match = _STRIKES_FORM.fullmatch(text)
        wanted, window = (int(match[1]), int(match[2])) if match else (0, 0)
        if not 2 <= wanted <= window:
            raise ValueError(
                "expected off, or k/m such as 3/5, with 2 ≤ k ≤ m: a single outlier must not quarantine a device"
            )
        return cls(wanted, window)

    def enough(self, causes: Sequence[bool], *, on_probation: bool = False) -> bool:
        """Return whether a device should be quarantined.

        Args:
            causes: whether it got a strike in each round since its release, oldest first.
            on_probation: whether its last quarantine simply expired, in which case one strike is enough.
        """
        if not self.wanted:
            return False
        needed = 1 if on_probation and len(causes) <= self.window else self.wanted
        return sum(causes[-self.window :]) >= needed


def find_outliers(values: Mapping[str, float], kinds: Mapping[str, str]) -> dict[str, float]:
    """Return the z-scores of outliers by name. Only values of the same kind are compared."""
    found: dict[str, float] = {}
    for kind in sorted(set(kinds.values())):
        among = {name: value for name, value in values.items() if kinds[name] == kind}
        found |= {name: z for name, z in _z_scores(among).items() if z > FAR}
    return found


def _z_scores(values: Mapping[str, float]) -> dict[str, float]:
    if len(values) < LEAST_COMPARED:
        return {}
    middle = median(values.values())
    spread = max(_NORMAL * median(abs(value - middle) for value in values.values()), _FLOOR * middle)
    if not spread:  # more than half are zero
        return {}
    return {name: (value - middle) / spread for name, value in values.items()}
