"""The kinds of round. A new one derives from `RoundKind`; list it here and in a strategy."""

from collections.abc import Mapping
from dataclasses import fields
from typing import Any, Final

from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.jobs.strategies import KindName
from bitfleet.aggregator.planner.bits.rates import FIXED
from bitfleet.aggregator.rounds.kinds.base import MainKind, RoundKind
from bitfleet.aggregator.rounds.kinds.masked_solve import MASKED_SOLVE
from bitfleet.aggregator.rounds.kinds.score import SCORE
from bitfleet.aggregator.rounds.kinds.solve import SOLVE
from bitfleet.aggregator.rounds.kinds.train import CALIBRATE, TRAIN, VOTE
from bitfleet.aggregator.rounds.kinds.tune import TUNE
from bitfleet.aggregator.scheduler.view import Step
from bitfleet.aggregator.storage.tables import Round, RoundCode
from bitfleet.aggregator.transport.leaves.messages import RoundTerms
from bitfleet.protocol.model.method import Method

SHARED: Final = frozenset(
    {"architecture", "classifier", "classes", "groups", "private", "helpers", "seed", "rounds", "hours", "gather_s"}
    | {"min_devices", "deadline_s", "extension_s", "gate_points", "quarantine", "quarantine_rest_s"}
    | {"precisions", "allocate", "fleet_j_per_day", "min_per_precision", "medium", "distance_km"}
)
"""The settings that affect every job."""
_MAIN_BY_NAME: Final[Mapping[KindName, MainKind]] = {
    "train": TRAIN,
    "vote": VOTE,
    "solve": SOLVE,
    "masked_solve": MASKED_SOLVE,
}
_BY_NAME: Final[Mapping[KindName, RoundKind]] = {**_MAIN_BY_NAME, "calibrate": CALIBRATE, "score": SCORE, "tune": TUNE}
_BY_CODE: Final[Mapping[str, RoundKind]] = {kind.name: kind for kind in (TRAIN, CALIBRATE, VOTE, SOLVE, SCORE, TUNE)}


def of_job(job: Job) -> tuple[RoundKind, ...]:
    """Return the kinds that a job runs, the most urgent first. The first is its main kind."""
    return tuple(_BY_NAME[name] for name in job.strategy.kinds)


def main_of(job: Job) -> MainKind:
    return _MAIN_BY_NAME[job.strategy.kinds[0]]


def of_round(row: Round) -> RoundKind:
    """Return a round's kind, regardless of the job's current settings."""
    if row.kind == RoundCode.SOLVE and row.masks:
        return MASKED_SOLVE
    return _BY_CODE.get(row.kind, TRAIN)


def of_step(job: Job, step: Step) -> RoundKind:
    return next(kind for kind in of_job(job) if kind.name == step.kind)


def of_ladder(terms: RoundTerms) -> RoundKind:
    """Return the kind of a round that a leaf's root has opened on the ladder."""
    if terms.scored:
        return SCORE
    return TUNE if terms.method else SOLVE


def unread(job: Job, defaults: Mapping[str, Any]) -> list[str]:
    """List the settings that have no effect on a job, and differ from the usual value and from its `defaults`."""
    read = SHARED.union(*(kind.settings(job) for kind in of_job(job)))
    if not Method.parse(job.method).learns_steps:
        read |= {"calibrate_last"}  # `Job` requires it, and presets set it
    if job.rates != FIXED and job.recipe != "fp32":  # the value of a preset that names no codec
        read -= {"recipe"}  # the policy chooses each round's
    values = ((each, getattr(job, each.name)) for each in fields(job) if each.name not in read)
    return [each.name for each, value in values if value not in (each.default, defaults.get(each.name, each.default))]
