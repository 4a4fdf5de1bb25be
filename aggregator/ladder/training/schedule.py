"""The length and the rate of a rung's training. Each of its rounds keeps them in its terms."""

from dataclasses import dataclass, replace
from math import ceil, cos, pi
from typing import Final

from aggregator.ladder.training.rungs import ROUNDS, rounds_in_earlier_releases
from aggregator.leaves.messages import RoundTerms
from aggregator.models import backbone, versions
from aggregator.policy.candidates import Outcome
from aggregator.policy.reasons import Ending
from aggregator.settings.job import Job
from aggregator.storage.job_state import stored_rounds
from aggregator.storage.store import JobSession
from aggregator.storage.tables import TOP_RUNG, Model, Round
from aggregator.tasks.planning import terms_of

LEAST_PASSES: Final = 80
"""Pictures per device and round. With fewer, an update would hardly be worth its bytes."""
ENOUGH_ROUNDS: Final = 12
"""A training that needs more rounds makes them longer first, since each costs every device an update."""
SLOWER: Final = 1 / 3
"""The factor for the rate after a training has diverged."""
SLOWEST: Final = 0.1
"""The rate never falls below this share of the usual one."""


@dataclass(frozen=True, slots=True)
class Schedule:
    """A round's place in its training.

    Attributes:
        rounds: the number of rounds, of which `done` come before this one.
        rate_share: the training's highest rate, as a share of the usual one.
        round_passes: the pictures that the fleet should train on in a round, if `passes_per_picture` asks for more
            than `training_passes`. Otherwise 0.
    """

    rounds: int
    done: int = 0
    rate_share: float = 1.0
    round_passes: int = 0

    @property
    def rate(self) -> float:
        """This round's share of the usual rate. It falls along a cosine."""
        return self.rate_share * (1 + cos(pi * (self.done + 0.5) / self.rounds)) / 2

    @property
    def is_last(self) -> bool:
        return self.done + 1 == self.rounds

    @property
    def can_slow_down(self) -> bool:
        return self.rate_share * SLOWER >= SLOWEST

    def into(self, terms: RoundTerms) -> RoundTerms:
        return replace(
            terms, rounds=self.rounds, rounds_done=self.done, rate_share=self.rate_share, round_passes=self.round_passes
        )


def of_round(row: Round, base: Model) -> Schedule:
    """Return a training round's schedule. In earlier releases, all trainings of a rung had the same length."""
    terms = terms_of(row)
    if terms.rounds:
        return Schedule(terms.rounds, terms.rounds_done, terms.rate_share, terms.round_passes)
    rounds = rounds_in_earlier_releases(base.rung)
    return Schedule(rounds, base.trained % rounds)


def of_stored(session: JobSession, row: Round) -> Schedule:
    """Like `of_round`, for a round that has made a version. Its base may have been deleted since."""
    made = session.get(Model, row.number)
    trained = made.trained - 1 if made else 0
    return of_round(row, Model(rung=terms_of(row).rung or TOP_RUNG, trained=trained))


def following(session: JobSession, base: Model) -> Schedule:
    """Return the schedule of the next round for a version that is in training."""
    before = of_stored(session, session.get_one(Round, base.version))
    return replace(before, done=before.done + 1)


def first(session: JobSession, job: Job, rung: str, pictures: int, devices: int, rungs: int = 1) -> Schedule:
    """Return the schedule of a new training. If several `rungs` share it, it takes half as long as they would alone."""
    wanted = job.passes_per_picture * pictures
    rounds = ROUNDS
    round_passes = 0
    if wanted > job.training_passes:
        short_rounds = ceil(wanted / (devices * usual_passes(job, devices)))
        long_rounds = ceil(wanted / (devices * usual_passes(job, 1)))
        rounds = max(ROUNDS, min(short_rounds, ENOUGH_ROUNDS), long_rounds)
        round_passes = ceil(wanted / rounds)
    longer = max(1, rungs / 2)
    return Schedule(int(rounds * longer), rate_share=_rate_share(session, job, rung), round_passes=round_passes)


def usual_passes(job: Job, devices: int) -> int:
    """Return the pictures that each device trains on in a round."""
    return max(LEAST_PASSES, job.training_passes // (ROUNDS * devices))


def wanted_passes(job: Job, schedule: Schedule, devices: int) -> int:
    """Like `usual_passes`, but more in a long training. Never more than one device alone would do in a round."""
    share = min(ceil(schedule.round_passes / devices), usual_passes(job, 1))
    return max(usual_passes(job, devices), share)


def last_rounds(session: JobSession, rung: str, count: int) -> list[Round]:
    """List a rung's newest rounds of training that were merged or have diverged, newest first."""
    after = backbone.first_version(session)
    in_use = versions.released(session).get(rung)
    if in_use is not None and in_use.trained_in:  # it may have returned with its pictures
        after = min(after, min(in_use.trained_in) - 1)
    return stored_rounds.decided_tuning(session, rung, after, count)


def has_diverged(last: Round) -> bool:
    """Whether the training that ended with this round was stopped early, or its result was ruined."""
    return last.ending == Ending.DIVERGED or terms_of(last).outcome == Outcome.RUINED


def is_unfinished(session: JobSession, job: Job, last: Round) -> bool:
    """Whether the training that ended with this round is followed by another, on the same pictures.

    Unless its length is fixed, it goes on while it gains clearly and is in use.
    """
    schedule = of_stored(session, last)
    if has_diverged(last):
        return schedule.can_slow_down
    if terms_of(last).outcome != Outcome.GAINED or not job.passes_per_picture:
        return False
    return any(last.number in row.trained_in for row in versions.released(session).values())


def note_outcome(session: JobSession, candidate: Model, outcome: Outcome) -> None:
    """Store how a trained version compares with the one in use, in the last round of its own training."""
    last = session.get(Round, candidate.trained_in[-1]) if candidate.trained_in else None
    if last is not None and terms_of(last).rung == candidate.rung:
        last.terms = last.terms | {"outcome": outcome.value}


def _rate_share(session: JobSession, job: Job, rung: str) -> float:
    for last in last_rounds(session, rung, 1):
        if is_unfinished(session, job, last):
            share = of_stored(session, last).rate_share
            return share * SLOWER if has_diverged(last) else share
    return 1.0
