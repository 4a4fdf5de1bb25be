"""Which run of fine-tuning comes next.

A few validation pictures rarely prove a gain, although most fleets are still improving after one run. So a second run
follows unless the first was rejected. It has longer rounds rather than more, since each round and each run costs bytes.
"""

from dataclasses import dataclass, replace
from enum import Enum, StrEnum, auto
from math import sqrt
from typing import Final

SECOND_LENGTH: Final = 2
SLOWER: Final = 1 / 3
"""The factor for the rate after a run has diverged."""
SLOWEST: Final = 0.1
"""The rate never falls below this share of the usual one."""
USUAL_TRAINERS: Final = 3
MOST_RATE_FACTOR: Final = 1.5
"""This was measured with ten trainers. More were not tried, and neither was a higher rate."""


class Kind(StrEnum):
    """The values are stored: only add."""

    FIRST = "first"
    SECOND = "second"
    REPEAT = "repeat"


class Result(Enum):
    """What has become of a run. It is `FINAL` if it was rejected, no device runs it, or its length was fixed."""

    OUTDATED = auto()
    DIVERGED = auto()
    FINAL = auto()
    RELEASED = auto()
    GAINED = auto()


@dataclass(frozen=True, slots=True)
class Run:
    """`rate_share` is its highest rate, as a share of the usual one. A first run decides if it `plans_second`."""

    kind: Kind = Kind.FIRST
    rate_share: float = 1.0
    plans_second: bool = True

    @property
    def length(self) -> int:
        """How many times as long as usual its rounds are."""
        return SECOND_LENGTH if self.kind is Kind.SECOND else 1

    @property
    def tolerated_sigmas(self) -> float:
        """Its result is released despite a loss of up to this many standard errors."""
        return 0.0 if self.kind is Kind.SECOND else 1.0


def rate_factor(trainers: int, weight_bits: int) -> float:
    """Scale the usual rate, since more trainers take fewer steps each. At eight bits, that has cost accuracy."""
    if weight_bits != 4:
        return 1.0
    return min(MOST_RATE_FACTOR, max(1.0, sqrt(trainers / USUAL_TRAINERS)))


def next_run(last: Run, result: Result) -> Run | None:
    """Apply the first row that fits.

    | last run | next run |
    |---|---|
    | none, outdated, or replaced by a refit | first |
    | first, diverged | first, at a third of the rate; at most twice |
    | first, released, and a second was planned | second, twice as long |
    | first, released with a clear gain | one repeat |
    | any other | none |
    """
    if result is Result.OUTDATED:
        return Run()
    if last.kind is not Kind.FIRST or result is Result.FINAL:
        return None
    if result is Result.DIVERGED:
        rate_share = last.rate_share * SLOWER
        return replace(last, rate_share=rate_share) if rate_share >= SLOWEST else None
    if last.plans_second or result is Result.GAINED:
        return Run(Kind.SECOND if last.plans_second else Kind.REPEAT, last.rate_share, plans_second=False)
    return None
