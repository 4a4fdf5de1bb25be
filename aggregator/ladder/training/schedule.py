"""The rounds of a run of fine-tuning. Each keeps the run, and its own place in it, in its terms."""

from dataclasses import dataclass, replace
from math import ceil, cos, pi
from typing import Final

from bitfleet.aggregator.ladder.training.rungs import ROUNDS
from bitfleet.aggregator.leaves.messages import RoundTerms
from bitfleet.aggregator.models import backbone, versions
from bitfleet.aggregator.policy.runs import Kind, Run
from bitfleet.aggregator.settings.job import Job
from bitfleet.aggregator.storage.job_state import stored_rounds
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model, Round
from bitfleet.aggregator.tasks.planning import terms_of

LEAST_PASSES: Final = 80
"""Pictures per device and round. With fewer, an update would hardly be worth its bytes."""
ENOUGH_ROUNDS: Final = 12
"""A training that needs more rounds makes them longer first, since each costs every device an update."""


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

    def into(self, terms: RoundTerms) -> RoundTerms:
        return replace(
            terms,
            rounds=self.rounds,
            rounds_done=self.done,
            rate_share=self.run.rate_share,
            round_passes=self.round_passes,
            run=self.run.kind.value,
            length=self.run.length,
            goes_on=self.run.plans_second,
        )


def of_round(row: Round) -> Schedule:
    """Return a training round's schedule."""
    terms = terms_of(row)
    run = Run(Kind(terms.run), terms.rate_share, terms.goes_on)
    return Schedule(run, terms.rounds, terms.rounds_done, terms.round_passes)


def following(session: JobSession, base: Model) -> Schedule:
    """Return the schedule of the next round for a version that is in training."""
    before = of_round(session.get_one(Round, base.version))
    return replace(before, done=before.done + 1)


def first(job: Job, run: Run, pictures: int, devices: int, rungs: int = 1) -> Schedule:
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


def usual_passes(job: Job, devices: int) -> int:
    """Return the pictures that each device trains on in a round."""
    return max(LEAST_PASSES, job.training_passes // (ROUNDS * devices))


def wanted_passes(job: Job, schedule: Schedule, devices: int) -> int:
    """Like `usual_passes`, but more in a long training. Never more than one device alone would do in its rounds."""
    share = min(ceil(schedule.round_passes / devices), usual_passes(job, 1))
    return schedule.run.length * max(usual_passes(job, devices), share)


def last_rounds(session: JobSession, rung: str, count: int) -> list[Round]:
    """List a rung's newest rounds of training that were merged or have diverged, newest first."""
    after = backbone.first_version(session)
    in_use = versions.released(session).get(rung)
    if in_use is not None and in_use.trained_in:  # it may have returned with its pictures
        after = min(after, min(in_use.trained_in) - 1)
    return stored_rounds.decided_tuning(session, rung, after, count)


def began_at(session: JobSession, row: Round) -> float:
    """A round of training may continue one that was paused."""
    return (session.get(Round, terms_of(row).first_round) or row).opened_at


def own_last_round(session: JobSession, row: Model) -> Round | None:
    """Return the last round that trained a version, unless its layers come from another rung."""
    last = session.get(Round, row.trained_in[-1]) if row.trained_in else None
    return last if last is not None and terms_of(last).rung == row.rung else None
