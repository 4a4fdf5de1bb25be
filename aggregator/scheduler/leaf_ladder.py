"""A leaf's copy of its root's ladder, and its report on what it could add to it."""

from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import exports, forgotten, scores, versions
from bitfleet.aggregator.planner.bits import choice
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.scheduler import balance, decisions, ladder, trainers
from bitfleet.aggregator.scheduler.ladder import candidates, fine_tuning, stages, status, validation, wanted_sums
from bitfleet.aggregator.scheduler.ladder.wanted_sums import changed_devices
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage import stored_devices, stored_rounds, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Model
from bitfleet.aggregator.transport.leaves.messages import JobState, LeafBackbone, LeafLadder, TrainingProgress, Version

MOST_NAMED: Final = 20
"""A report is sent every few seconds, so it names only this many devices that wait."""


def model_of(context: JobContext, version: Version) -> Model:
    return Model(
        job=context.name,
        version=version.number,
        digest=version.digest,
        made_at=version.made_at,
        precisions=list(version.precisions),
        backbone=version.backbone,
        held_out=version.held_out,
        trained=version.trained,
        pictures=version.pictures,
        rung=version.rung or TOP_RUNG,
        scores=version.scores,
        coverage=version.coverage,
    )


def adopt(context: JobContext, state: JobState) -> None:
    """Between rounds, store the root's lower rungs, candidates and scores, and end a training that it has given up."""
    with context.store.reading() as session:
        is_level = _is_level(session, state)
        paused = fine_tuning.under_way(session)
    if not is_level:
        _copy(context, state)
    if paused is not None and terms_of(paused).first_round != state.training:
        fine_tuning.end_paused(context, paused, Ending.SUPERSEDED, "the root has gone on without these updates")
    fine_tuning.cancel_unwanted(context)


def _is_level(session: JobSession, state: JobState) -> bool:
    if {row.version for row in versions.candidates(session)} != {each.number for each in state.trials}:
        return False
    for version in (state.versions[-1], *state.rungs, *state.trials):
        row = session.get(Model, version.number)
        if row is None or _has_new_files(session, version) or row.accuracies != version.accuracies:
            return False
        if not row.scores == version.scores == scores.stored_for(session, row.backbone):
            return False
        if row.trained_in != _trained_in(version) or row.is_approved != version.is_approved:
            return False
    return True


def _trained_in(version: Version) -> list[int]:
    return [ladder.WITHDRAWN_AT_ROOT] if version.is_withdrawn else []


def _has_new_files(session: JobSession, version: Version) -> bool:
    """The root exports a lower rung again if its file is damaged."""
    return bool(version.rung) and exports.kept_of(session, version.number) != version.files


def _copy(context: JobContext, state: JobState) -> None:
    unreleased = {each.number for each in state.trials}
    with context.store.transaction() as session:
        stages.retire(session)
        for version in (state.versions[-1], *state.rungs, *state.trials):
            is_new = session.get(Model, version.number) is None
            if is_new:
                session.add(model_of(context, version))
            stored = session.get_one(Model, version.number)
            stored.scores = version.scores
            stored.accuracies = version.accuracies
            scores.store_for(session, stored.backbone, version.scores)
            stored.trained_in = _trained_in(version)
            stages.follow_root(stored, is_candidate=version.number in unreleased, is_approved=version.is_approved)
            if is_new or _has_new_files(session, version):
                for file in exports.of_version(session, version.number):
                    session.delete(file)
                session.flush()
                exports.register(session, context, version.number, version.files)
        session.flush()
        candidates.forget_others(session)
        moved = decisions.choose_all_again(session, context)
        for row in versions.released(session).values():
            if not row.is_top or not moved.isdisjoint(row.precisions):
                exports.offer_to_members(session, context, row.version)


def report(view: FleetView, changed_at_top: int) -> LeafLadder:
    """`changed_at_top` is `Solve.ready_devices`, which the report has anyway."""
    session = view.session
    released = versions.released(session)
    wanted = stored_devices.run_or_wanted(session)
    rows = (*released.values(), *(row for row in versions.candidates(session) if stages.of(row) is not Stage.TRAINING))
    ready = trainers.eligible(view) if view.context.job.training_share else []
    training = fine_tuning.under_way(session)
    teams = {name: trainers.team_among(view, ready, name) for name in released}
    has_limit = bool(view.context.job.fleet_j_per_day)
    return LeafLadder(
        backbones={
            row.backbone: _backbone(view, row, changed_at_top if row is released[TOP_RUNG] else None) for row in rows
        },
        wanted=sorted(wanted - {""}),
        trainers={name: each.count for name, each in teams.items()},
        last_resort=[name for name, each in teams.items() if each.is_last_resort],
        supporting_centres=[name for name, each in teams.items() if choice.all_support_centres(each.devices)],
        constrained=[
            name for name, each in teams.items() if trainers.is_constrained(session, view.context, each.devices)
        ],
        round_j={name: trainers.round_j(view.session, view.context, each) for name, each in teams.items() if has_limit},
        committed_j=balance.committed_j(session, view.context) if has_limit else 0.0,
        training=fine_tuning.own_progress(session, view.context, training) if training else TrainingProgress(),
        withdrawn=sorted(stored_rounds.withdrawn_tuning(session)),
        forgotten=list(forgotten.own_spans(session).items()),
    )


def _backbone(view: FleetView, row: Model, changed: int | None) -> LeafBackbone:
    able = validation.able_to_score(view.session, row)
    return LeafBackbone(
        version=row.version,
        news=changed_devices(view, row) if changed is None else changed,
        has_sums=stored_sums.has_learned(view.session, row.backbone),
        outdated=len(status.outdated_devices(view.session, row)),
        scorers=validation.scorers_at_leaf(view, row, able),
        able=len(validation.expected_to_score(view.session, view.context, row)),
        excused_pictures=sum(wanted_sums.excused(view.session, row).values()) if row.on_trial else 0,
        waiting_to_sum=sorted(wanted_sums.waiting_for_energy(view.session, row))[:MOST_NAMED],
        waiting_to_score=sorted(validation.waiting_for_energy(view, row))[:MOST_NAMED],
    )
