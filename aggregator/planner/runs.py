"""The runs of fine-tuning: which one comes next (`next_run`), and the number, length and rate of its rounds.

A few validation pictures rarely prove a gain, although most fleets are still improving after one run. So a second run
follows unless the first was rejected. It has longer rounds rather than more, since each round and each run costs bytes.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field, replace
from enum import StrEnum
from math import ceil, cos, log, pi, sqrt
from typing import Final

from bitfleet.aggregator.planner.inputs import JobSettings

SECOND_LENGTH: Final = 2
SLOWER: Final = 1 / 3
"""The factor for the rate after a run has diverged."""
SLOWEST: Final = 0.1
"""The rate never falls below this share of the usual one."""
USUAL_TRAINERS: Final = 3
MOST_RATE_FACTOR: Final = 1.5
"""This was measured with ten trainers. More were not tried, and neither was a higher rate."""


ROUNDS: Final = 4
"""The least rounds of a run. `first_schedule` adds more if there are many pictures."""

LEAST_PASSES: Final = 80
"""Pictures per device and round. With fewer, an update would hardly be worth its bytes."""
ENOUGH_ROUNDS: Final = 12
"""A training that needs more rounds makes them longer first, since each costs every device an update."""
GROWTH: Final = 0.25
"""A rung is trained again when the number of pictures has changed by this fraction, or there is a new class."""
LEAST_RUN_S: Final = 60.0
"""The fleet rests after a shorter run as after one of this length."""
RETRY_S: Final = 86_400.0
"""A rung that is useless untrained is trained again this long after a training that was not released."""
RATE: Final = 0.15
"""Adam's rate for a `learning_rate` of 1, as a fraction of the weights' range."""
ONE_BIT_FACTOR: Final = 2.5
"""On `RATE`, when all weights of a one-bit rung train. Agents limit what it adds to their higher rate for signs."""
LEAST_GUESSING_LOSS: Final = 1.0
"""Guessing between two classes has a loss of 0.69, which a few wrong labels can reach too."""
_HOPELESS: Final = 2.0
"""A round whose loss is this many times that of guessing does not get a second chance."""


class RunKind(StrEnum):
    """The values are stored: only add."""

    FIRST = "first"
    SECOND = "second"
    REPEAT = "repeat"


@dataclass(frozen=True, slots=True)
class Run:
    """`rate_share` is its highest rate, as a share of the usual one. A first run decides if it `plans_second`."""

    kind: RunKind = RunKind.FIRST
    rate_share: float = 1.0
    plans_second: bool = True

    @property
    def length(self) -> int:
        """How many times as long as usual its rounds are."""
        return SECOND_LENGTH if self.kind is RunKind.SECOND else 1

    @property
    def tolerated_sigmas(self) -> float:
        """Its result is released despite a loss of up to this many standard errors."""
        return 0.0 if self.kind is RunKind.SECOND else 1.0

    @property
    def second(self) -> "Run | None":
        """The run that is planned to follow if this one is released."""
        return (
            Run(RunKind.SECOND, self.rate_share, plans_second=False)
            if self.kind is RunKind.FIRST and self.plans_second
            else None
        )

    @property
    def restart(self) -> "Run | None":
        """The run that follows if this one diverges."""
        rate_share = self.rate_share * SLOWER
        return replace(self, rate_share=rate_share) if self.kind is RunKind.FIRST and rate_share >= SLOWEST else None


@dataclass(frozen=True, slots=True)
class LastRun:
    """What is known of a rung's last run.

    Attributes:
        pictures, classes: what the fleet had when it began.
        has_diverged: whether its loss was worse than guessing, or its result far worse than the version before.
        is_released: whether the rung's released version has its result. `has_gained` if that was clearly better.
        is_refitted: whether the rung has been made from its teacher since.
        is_in_use: whether devices run a rung that it has trained, or someone has requested one.
        has_fixed_length: whether the job's `passes_per_picture` is 0.
        has_metered_links: whether any device has one now. Only read if the run `plans_second`.
    """

    pictures: int
    classes: int
    took_s: float
    age_s: float
    run: Run = field(default_factory=Run)
    has_diverged: bool = False
    is_released: bool = False
    has_gained: bool = False
    is_refitted: bool = False
    is_in_use: bool = True
    has_fixed_length: bool = False
    has_metered_links: bool = False


def next_run(last: LastRun | None, pictures: int, classes: int, *, is_useless: bool = False) -> Run | None:
    """Apply the first row that fits, given the fleet's present data. A rung `is_useless` until it is trained.

    | last run | next run |
    |---|---|
    | none, outdated, or replaced by a refit | first |
    | first, diverged | first, at a third of the rate; at most twice |
    | first, released, and a second was planned | second, twice as long |
    | first, released with a clear gain | one repeat |
    | any other | none |
    """
    if last is None or last.is_refitted:
        return Run()
    has_grown = abs(pictures - last.pictures) >= GROWTH * last.pictures or classes > last.classes
    if has_grown or (is_useless and last.age_s >= RETRY_S):
        return Run()
    run = replace(last.run, plans_second=False) if last.has_metered_links else last.run
    if last.has_diverged:
        return run.restart
    if run.kind is not RunKind.FIRST or last.has_fixed_length or not (last.is_released and last.is_in_use):
        return None
    return run.second or (replace(run, kind=RunKind.REPEAT) if last.has_gained else None)


def rest_after_s(took_s: float, training_share: float) -> float:
    return max(LEAST_RUN_S, took_s) * (1 / training_share - 1)


@dataclass(frozen=True, slots=True)
class Outset:
    """What is known when a run begins.

    Attributes:
        trainers: those here. Others may be `at_leaves`.
        is_derived: whether the rung was made from its teacher.
        short_of_credit: names the trainers whose energy would not last through rounds of so many passes.
    """

    trainers: int
    at_leaves: int
    is_derived: bool
    has_metered_links: bool
    short_of_credit: Callable[[int], Collection[str]]


def plan_second_run(job: JobSettings, run: Run, outset: Outset) -> Run:
    """The first run decides, so that a trainer that is briefly away later does not cost the rung its second run.

    It takes a trainer with ample energy. Every device must then send new sums, so no link may be metered. Neither is
    known of the devices behind leaves.
    """
    is_ruled_out = outset.is_derived or outset.at_leaves or outset.has_metered_links or not job.passes_per_picture
    if is_ruled_out or not run.plans_second:
        return replace(run, plans_second=False)
    passes = SECOND_LENGTH * usual_passes(job, max(1, outset.trainers))
    return replace(run, plans_second=len(outset.short_of_credit(passes)) < outset.trainers)


def divergence(run: Run, classes: int, loss: float, loss_before: float) -> str:
    """Say by how much a round's devices did worse than guessing. Empty if they did not, or on a first run's last try.

    The losses are the medians of this round and the one before, which keeps one device from stopping a run. One bad
    round does not stop it either: at the highest rate, devices whose pictures are all alike overshoot, each in its own
    direction, and their mean is still a good model.
    """
    guessing = max(LEAST_GUESSING_LOSS, log(max(1, classes)))
    has_diverged = loss > _HOPELESS * guessing or min(loss, loss_before) > guessing
    if not has_diverged or (run.kind is RunKind.FIRST and run.restart is None):
        return ""
    sequel = "begins again at a lower rate" if run.restart else "the first run's result stays"
    return f"has diverged, and {sequel}: loss {loss:.2f}, expected below {guessing:.2f}"


# --- the rounds of a run ---


@dataclass(frozen=True, slots=True)
class Schedule:
    """A round's place in its training.

    Attributes:
        rounds: the number of rounds, of which `done` come before this one.
        round_passes: the pictures that the fleet should train on in a round, if `passes_per_picture` asks for more
            than `training_passes`. Otherwise 0.
    """

    run: Run
    rounds: int
    done: int = 0
    round_passes: int = 0

    @property
    def rate(self) -> float:
        """This round's share of the usual rate. It falls along a cosine."""
        return self.run.rate_share * (1 + cos(pi * (self.done + 0.5) / self.rounds)) / 2

    @property
    def is_last(self) -> bool:
        return self.done + 1 == self.rounds


def first_schedule(job: JobSettings, run: Run, pictures: int, devices: int, rungs: int = 1) -> Schedule:
    """Return the schedule of a new run. If several `rungs` share it, it takes half as long as they would alone."""
    wanted = job.passes_per_picture * pictures
    rounds = ROUNDS
    round_passes = 0
    if wanted > job.training_passes:
        short_rounds = ceil(wanted / (devices * usual_passes(job, devices)))
        long_rounds = ceil(wanted / (devices * usual_passes(job, 1)))
        rounds = max(ROUNDS, min(short_rounds, ENOUGH_ROUNDS), long_rounds)
        round_passes = ceil(wanted / rounds)
    longer = max(1, rungs / 2)
    return Schedule(run, int(rounds * longer), 0, round_passes)


def usual_passes(job: JobSettings, devices: int) -> int:
    """Return the pictures that each device trains on in a round."""
    return max(LEAST_PASSES, job.training_passes // (ROUNDS * devices))


def wanted_passes(job: JobSettings, schedule: Schedule, devices: int) -> int:
    """Like `usual_passes`, but more in a long training. Never more than one device alone would do in its rounds."""
    share = min(ceil(schedule.round_passes / devices), usual_passes(job, 1))
    return schedule.run.length * max(usual_passes(job, devices), share)


def learning_rate(job: JobSettings, schedule: Schedule, weight_bits: int, trainers: int, *, centres: bool) -> float:
    """Centres keep `RATE` at one bit, because agents already move them five times as fast."""
    usual = ONE_BIT_FACTOR * RATE if weight_bits == 1 and not centres else RATE
    return job.learning_rate * usual * rate_factor(trainers, weight_bits) * schedule.rate


def rate_factor(trainers: int, weight_bits: int) -> float:
    """Scale the usual rate, since more trainers take fewer steps each. At eight bits, that has cost accuracy."""
    if weight_bits != 4:
        return 1.0
    return min(MOST_RATE_FACTOR, max(1.0, sqrt(trainers / USUAL_TRAINERS)))
