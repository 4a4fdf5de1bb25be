"""Read what the planner needs to judge a candidate. It is checked again before a candidate is released."""

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.models.scores import Scores
from bitfleet.aggregator.planner.runs import Run
from bitfleet.aggregator.planner.snapshot import RungState, Version
from bitfleet.aggregator.planner.versions.candidates import Comparison
from bitfleet.aggregator.planner.versions.coverage import MissingData
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import stages
from bitfleet.aggregator.scheduler.ladder.stages import Stage
from bitfleet.aggregator.scheduler.ladder.sums import budgeted, wanted_sums
from bitfleet.aggregator.scheduler.ladder.training import schedule
from bitfleet.aggregator.storage.job_state import stored_models, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.protocol.model.rungs import CAPABILITY, parse_rung


def with_candidate(session: JobSession, context: JobContext, candidate: Model) -> tuple[RungState, Version]:
    """Return a candidate, and its rung."""
    name = candidate.rung
    baseline = versions.released(session).get(candidate.rung)
    version = read(session, context, candidate, baseline)
    rung = RungState(
        name,
        released=Version(baseline.version, is_trained=bool(baseline.trained)) if baseline else None,
        candidate=version,
        is_top=candidate.is_top,
    )
    return rung, version


def read(session: JobSession, context: JobContext, row: Model, baseline: Model | None = None) -> Version:
    """Read what does not depend on the devices that can be asked now. `baseline` is the version that it may replace."""
    stage = stages.of(row)
    is_in_training = stage is Stage.TRAINING
    measured = scores.of_backbone(session, row.backbone)
    has_gap = not is_in_training and (row.on_trial or not measured)  # devices run a measured rung in any case
    return Version(
        number=row.version,
        is_trained=bool(row.trained),
        is_in_training=is_in_training,
        is_approved=row.is_approved,
        is_withdrawn=ladder.is_withdrawn(session, row),
        has_classifier=bool(row.held_out),
        gap=wanted_sums.gap(session, context, row) if has_gap else MissingData(),
        score=scores.total(measured),
        comparison=_comparison(session, context, row, baseline) if baseline and stage is Stage.SOLVED else Comparison(),
    )


def paired_scores(session: JobSession, candidate: Model, baseline: Model) -> tuple[Scores, Scores]:
    """Return the scores of a baseline and its candidate, from the devices that have measured both on the same pictures.

    The baseline is the version that was in use when the candidate was solved. If labels replace it during the
    comparison, its successors count too, or devices that wake in turns could never finish. No older version does.
    """
    oldest = stored_models.released_before(session, candidate.rung, candidate.version) or 0
    after = scores.of_version(candidate)
    before = {
        device: measured
        for device, measured in scores.only(scores.of_backbone(session, baseline.backbone), after).items()
        if measured.version >= oldest and measured.may_be_of(after[device].source)
    }
    return before, scores.only(after, before)


def _comparison(session: JobSession, context: JobContext, candidate: Model, baseline: Model) -> Comparison:
    before, after = paired_scores(session, candidate, baseline)
    able = len(expected_to_score(session, context, candidate) & expected_to_score(session, context, baseline))
    for each in context.leaf_ladders(online=False).values():
        parts = (each.backbones.get(row.backbone) for row in (candidate, baseline))
        able += min((part.able for part in parts if part is not None), default=0)
    repairs_rounding = parse_rung(candidate.rung).weight_bits < 8
    last = schedule.own_last_round(session, candidate)
    run = schedule.of_round(last).run if last else Run()
    return Comparison(
        before=scores.total(before),
        after=scores.total(after),
        devices=len(after),
        outstanding=max(0, able - len(after)),
        waited_s=context.fleet.clock() - candidate.made_at,
        required_sigmas=None if repairs_rounding else context.job.required_gain,
        tolerated_sigmas=run.tolerated_sigmas,
    )


def expected_to_score(session: JobSession, context: JobContext, row: Model) -> set[str]:
    """Name those of `able_to_score` that have measured a version, or will be asked to."""
    able = able_to_score(session, row)
    return able - (budgeted.spared_scores(session, context, row, able) - scores.of_version(row).keys())


def able_to_score(session: JobSession, row: Model) -> set[str]:
    """Name the members, online or not, whose sums a version was solved from, and whose agent can measure it."""
    return stored_sums.learned_members(session, row.backbone, CAPABILITY)
