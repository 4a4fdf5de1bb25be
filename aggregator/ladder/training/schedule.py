"""The length and the rate of a rung's training. Each of its rounds keeps them in its terms.

A few validation pictures rarely prove a gain, although most fleets are still improving after one run. So a second run
follows unless the first was rejected. It has longer rounds rather than more, since each round and each run costs bytes.
"""

from dataclasses import dataclass, replace
from math import ceil, cos, pi
from typing import Final

from aggregator.ladder.training.rungs import ROUNDS, rounds_in_earlier_releases
from aggregator.leaves.messages import RoundTerms
from aggregator.models import backbone, versions
from aggregator.policy.candidates import Outcome
from aggregator.policy.reasons import Ending
from aggregator.settings.job import Job
from aggregator.storage.job_state import stored_devices, stored_rounds
from aggregator.storage.store import JobSession
from aggregator.storage.tables import TOP_RUNG, Model, Round
from aggregator.tasks.planning import terms_of

LEAST_PASSES: Final = 80
"""Pictures per device and round. With fewer, an update would hardly be worth its bytes."""
ENOUGH_ROUNDS: Final = 12
"""A training that needs more rounds makes them longer first, since each costs every device an update."""
SECOND_LENGTH: Final = 2
"""How many times as long the second run is."""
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
        length: how many times as long as usual its rounds are.
        goes_on: whether a second run follows if this one is released.
    """

    rounds: int
    done: int = 0
    rate_share: float = 1.0
    round_passes: int = 0
    length: int = 1
    goes_on: bool = False

    @property
    def rate(self) -> float:
        """This round's share of the usual rate. It falls along a cosine."""
        return self.rate_share * (1 + cos(pi * (self.done + 0.5) / self.rounds)) / 2

    @property
    def is_last(self) -> bool:
        return self.done + 1 == self.rounds

    @property
    def is_second(self) -> bool:
        return self.length > 1

    @property
    def can_slow_down(self) -> bool:
        return self.rate_share * SLOWER >= SLOWEST

    def into(self, terms: RoundTerms) -> RoundTerms:
        return replace(
            terms,
            rounds=self.rounds,
            rounds_done=self.done,
            rate_share=self.rate_share,
            round_passes=self.round_passes,
            length=self.length,
            goes_on=self.goes_on,
        )


def of_round(row: Round, base: Model) -> Schedule:
    """Return a training round's schedule. In earlier releases, all trainings of a rung had the same length."""
    terms = terms_of(row)
    if terms.rounds:
        return Schedule(
            terms.rounds, terms.rounds_done, terms.rate_share, terms.round_passes, terms.length, terms.goes_on
        )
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


def first(
    session: JobSession, job: Job, rung: str, pictures: int, devices: int, rungs: int = 1, *, may_go_on: bool = False
) -> Schedule:
    """Return the schedule of a new training. If several `rungs` share it, it takes half as long as they would alone.

    `may_go_on` says whether the fleet has the energy and the bytes for a second run. The first run decides that, so
    a trainer that is briefly away later does not cost the rung its second run.
    """
    wanted = job.passes_per_picture * pictures
    rounds = ROUNDS
    round_passes = 0
    if wanted > job.training_passes:
        short_rounds = ceil(wanted / (devices * usual_passes(job, devices)))
        long_rounds = ceil(wanted / (devices * usual_passes(job, 1)))
        rounds = max(ROUNDS, min(short_rounds, ENOUGH_ROUNDS), long_rounds)
        round_passes = ceil(wanted / rounds)
    longer = max(1, rungs / 2)
    last = _last_round_if_unfinished(session, job, rung)
    rate_share, length = _rate_and_length(session, last) if last else (1.0, 1)
    is_planned = last is None or terms_of(last).goes_on
    goes_on = may_go_on and is_planned and length == 1 and bool(job.passes_per_picture)
    return Schedule(int(rounds * longer), 0, rate_share, round_passes, length, goes_on)


def usual_passes(job: Job, devices: int) -> int:
    """Return the pictures that each device trains on in a round."""
    return max(LEAST_PASSES, job.training_passes // (ROUNDS * devices))


def wanted_passes(job: Job, schedule: Schedule, devices: int) -> int:
    """Like `usual_passes`, but more in a long training. Never more than one device alone would do in its rounds."""
    share = min(ceil(schedule.round_passes / devices), usual_passes(job, 1))
    return schedule.length * max(usual_passes(job, devices), share)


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

    A fleet that cannot afford a second run repeats the first while that gains clearly, unless its length is fixed.
    """
    schedule = of_stored(session, last)
    if has_diverged(last):
        return schedule.can_slow_down
    is_in_use = any(last.number in row.trained_in for row in versions.released(session).values())
    if schedule.is_second or not (is_in_use and job.passes_per_picture):
        return False
    return terms_of(last).outcome == Outcome.GAINED or _gets_second_run(session, schedule)


def note_outcome(session: JobSession, candidate: Model, outcome: Outcome) -> None:
    """Store how a trained version compares with the one in use, in the last round of its own training."""
    last = session.get(Round, candidate.trained_in[-1]) if candidate.trained_in else None
    if last is not None and terms_of(last).rung == candidate.rung:
        last.terms = last.terms | {"outcome": outcome.value}


def is_second_run(session: JobSession, candidate: Model) -> bool:
    """Whether a trained version comes from its rung's second run."""
    last = session.get(Round, candidate.trained_in[-1]) if candidate.trained_in else None
    return last is not None and terms_of(last).rung == candidate.rung and terms_of(last).is_second_run


def _last_round_if_unfinished(session: JobSession, job: Job, rung: str) -> Round | None:
    """Return the last round of the run that a new one follows up, if any."""
    return next((last for last in last_rounds(session, rung, 1) if is_unfinished(session, job, last)), None)


def _rate_and_length(session: JobSession, last: Round) -> tuple[float, int]:
    """A run that has diverged begins again at a lower rate."""
    before = of_stored(session, last)
    if has_diverged(last):
        return before.rate_share * SLOWER, before.length
    return before.rate_share, SECOND_LENGTH if _gets_second_run(session, before) else 1


def _gets_second_run(session: JobSession, first_run: Schedule) -> bool:
    return first_run.goes_on and not stored_devices.count_metered(session)
