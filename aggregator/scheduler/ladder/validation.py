"""Validate versions on the devices: whom to ask for scores, and how a candidate compares with the version in use."""

from contextlib import suppress
from dataclasses import replace
from typing import Final

from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.models.scores import DeviceScore, Scores
from bitfleet.aggregator.planner.judging import MANY_TWINS, Comparison, MissingData
from bitfleet.aggregator.planner.runs import Run
from bitfleet.aggregator.planner.site_tests import pair_tests
from bitfleet.aggregator.planner.snapshot import RungState, Version
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import budgeted, fine_tuning, stages, wanted_sums
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage import stored_devices, stored_models, stored_sums, stored_tasks
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Model
from bitfleet.aggregator.transport.leaves.peers import AWAY_S
from bitfleet.protocol.classifier import held_out
from bitfleet.protocol.classifier.gain import Difference
from bitfleet.protocol.classifier.held_out import Grouping, class_bits
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.model.rungs import CAPABILITY, needs_training, parse_rung

# --- what the planner needs to judge a candidate; it is checked again before the release ---


def with_candidate(session: JobSession, context: JobContext, candidate: Model) -> tuple[RungState, Version]:
    """Return a candidate, and its rung."""
    name = candidate.rung
    baseline = versions.released(session).get(candidate.rung)
    version = read_version(session, context, candidate, baseline)
    rung = RungState(
        name,
        released=Version(baseline.version, is_trained=bool(baseline.trained)) if baseline else None,
        candidate=version,
        is_top=candidate.is_top,
    )
    return rung, version


def read_version(session: JobSession, context: JobContext, row: Model, baseline: Model | None = None) -> Version:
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
        if measured.version >= oldest and measured.may_be_of(after[device].source, after[device].test_source)
    }
    return before, scores.only(after, before)


def _comparison(session: JobSession, context: JobContext, candidate: Model, baseline: Model) -> Comparison:
    before, after = paired_scores(session, candidate, baseline)
    able = len(expected_to_score(session, context, candidate) & expected_to_score(session, context, baseline))
    for each in context.leaf_ladders(online=False).values():
        parts = (each.backbones.get(row.backbone) for row in (candidate, baseline))
        able += min((part.able for part in parts if part is not None), default=0)
    repairs_rounding = parse_rung(candidate.rung).weight_bits < 8
    last = fine_tuning.own_last_round(session, candidate)
    run = fine_tuning.schedule_of(last).run if last else Run()
    is_on_similar = scores.are_on_similar(after)
    is_weak = is_on_similar and (not repairs_rounding or _has_many_twins(after))
    is_optional = not (baseline.trained or needs_training(parse_rung(candidate.rung)))
    results = scores.site_results(baseline, before), scores.site_results(candidate, after)
    return Comparison(
        before=scores.total(before),
        after=scores.total(after),
        devices=len(after),
        outstanding=max(0, able - len(after)),
        waited_s=context.fleet.clock() - candidate.made_at,
        required_sigmas=None if repairs_rounding else context.job.required_gain,
        tolerated_sigmas=run.tolerated_sigmas,
        accuracy=_difference(before, after),
        classes=len(candidate.coverage),
        tests=pair_tests(*results, len(candidate.coverage)),
        is_on_similar=is_on_similar,
        needs_proof=is_weak and is_optional and context.job.required_gain >= 0,
        goes_back=bool(baseline.trained) and not candidate.trained,
    )


def _has_many_twins(measured: Scores) -> bool:
    twins = sum(each.twin_share * each.score.held_back for each in measured.values())
    return twins > MANY_TWINS * scores.total(measured).held_back


def _difference(before: Scores, after: Scores) -> Difference | None:
    if not (scores.total(before).held_back and scores.total(after).held_back):
        return None
    earlier, _ = scores.on_validation(before)
    later, _ = scores.on_validation(after)
    return Difference.of_accuracies(earlier, later, scores.total(after).held_back)


def expected_to_score(session: JobSession, context: JobContext, row: Model) -> set[str]:
    """Name those of `able_to_score` that have measured a version, or will be asked to."""
    able = able_to_score(session, row)
    return able - (budgeted.spared_scores(session, context, row, able) - scores.of_version(row).keys())


def able_to_score(session: JobSession, row: Model) -> set[str]:
    """Name the members, online or not, whose sums a version was solved from, and whose agent can measure it."""
    return stored_sums.learned_members(session, row.backbone, CAPABILITY)


# --- which scores a version lacks, and who can measure them ---

EVALUATION_S: Final = 60.0
"""How long after a release the devices that run the version are not asked, because they evaluate it anyway."""


def waiting_for_energy(view: FleetView, model: Model) -> set[str]:
    """Name the devices that have yet to measure a version, and do so when they have the energy."""
    unscored = stored_devices.without_energy(view.session) - _have_measured(view.session, view.context, model)
    if not (unscored and model.held_out):
        return set()
    expected = expected_to_score(view.session, view.context, model)
    return budgeted.waiting_to_score(view.session, model, unscored & expected)


def can_measure(view: FleetView, model: Model) -> bool:
    """Whether a round would bring more scores for a version."""
    if not model.held_out or model.held_out in view.context.fleet.blobs.damaged:
        return False
    if _has_late_scores(view, model):
        return True
    if not room_for(view.session, view.context, model):
        return False
    able = able_to_score(view.session, model)
    return bool(leaves_for(view, model) or view.first(1, _to_ask(view, model, able)))


def scorers_at_leaf(view: FleetView, model: Model, able: set[str]) -> int:
    """Count the devices that a leaf could ask, or 1 for scores that it has not submitted."""
    if not model.held_out:
        return 0
    return len(_to_ask(view, model, able)) or int(_has_late_scores(view, model))


def leaves_for(view: FleetView, model: Model) -> dict[str, int]:
    """Return the leaves that can add scores. A report on the version before it, or from before a round, is stale."""
    parts = view.context.leaf_backbones(model.backbone)
    able = {name: part.scorers for name, part in parts.items() if part.version == model.version}
    if not any(able.values()) or wanted_sums.awaits_reports(view.context, model):
        return {}
    since = view.context.fleet.clock() - AWAY_S
    answered = {row.leaf for row in stored_tasks.leaf_scores(view.session, model.version) if row.received_at > since}
    return {name: count for name, count in able.items() if count and name not in answered}


def scorers(view: FleetView, model: Model) -> list[Device]:
    """Select devices whose sums the classifier was solved from, first those that have measured its rung before."""
    session = view.session
    room = room_for(session, view.context, model)
    due = _to_ask(view, model, able_to_score(session, model))
    in_use = versions.released(session).get(model.rung, model)
    usual = due & scores.of_backbone(session, in_use.backbone).keys()
    selected = view.first(room, usual)
    return selected + view.first(room - len(selected), due - usual)


def room_for(session: JobSession, context: JobContext, model: Model) -> int:
    return max(
        0, scores.MOST_DEVICES - len(_have_measured(session, context, model) | evaluating(session, context, model))
    )


def tests_to_score(context: JobContext, test_source: str) -> str:
    """A leaf passes on no results of test pictures, and those that the aggregator has too must not count twice."""
    is_hold_out = context.hold_out is not None and context.hold_out.source == test_source
    return test_source if context.fleet.peers.evaluates_versions and not is_hold_out else ""


def _have_measured(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the devices that have measured this very version, on the pictures that they have now."""
    last = scores.of_backbone(session, model.backbone)
    names = {device for device, measured in last.items() if measured.version == model.version}
    states = stored_devices.evaluation_states(session, frozenset(last)) if names else ()
    present = {state.id: (state.source, tests_to_score(context, state.test_source)) for state in states}
    return names - {name for name, sources in present.items() if not last[name].may_be_of(*sources)}


def evaluating(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the devices that are about to send a new version's score unasked, as they did for the last one."""
    if not (model.released and 0 <= context.fleet.clock() - model.made_at < EVALUATION_S):
        return set()
    last = scores.of_backbone(session, model.backbone)
    names = {device for device, measured in last.items() if measured.is_unasked and measured.version < model.version}
    states = stored_devices.evaluation_states(session, frozenset(last)) if names else ()
    following = (state for state in states if state.precision == model.rung and state.pinned_version is None)
    names &= {state.id for state in following if state.rated != model.held_out}
    return names and names & stored_devices.online_members(session).keys()


def take_from_birth(session: JobSession, context: JobContext, device: Device) -> None:
    """Renew a device's score from its evaluation of the installed model. A leaf only copies its root's scores."""
    info = device.info
    if not info.score or info.is_pinned or device.quarantined or not context.fleet.peers.evaluates_versions:
        return
    model = session.once(versions.released).get(device.precision)
    if model is None or model.held_out != info.rated:
        return
    stored = scores.stored_for(session, model.backbone)
    test_source = tests_to_score(context, info.test_source)
    test = next((each for each in info.common_test if test_source and each.right <= each.pictures), None)
    begins_scores = test is not None and model.is_top and not stored  # a fleet with one rung may never ask for any
    if device.id not in stored and not begins_scores:
        return
    with suppress(RemoteProtocolError):  # a round asks for it instead
        score = held_out.decode_score(bytes.fromhex(info.score))
        sums = session.get(DeviceSums, (device.id, "", model.backbone))
        last = stored.get(device.id)
        had_all_folds = last is not None and last["pictures"] > last["held_back"]
        omits_folds = model.trained and score.pictures == score.held_back and had_all_folds
        if score.pictures <= info.samples and sums is not None and not (sums.doubt or omits_folds):
            classes = class_bits(answer.label for answer in info.answers)
            grouping = Grouping(info.held_back, info.groups, classes) if classes or not score.pictures else None
            measured = DeviceScore(
                score, model.version, info.source, info.validation_accuracy, is_unasked=True, grouping=grouping
            )
            measured = replace(measured, test_source=test_source, test=test)
            before = model.scores.get(device.id)
            scores.record_scores(session, model.backbone, {device.id: measured})
            context.has_new_scores |= model.scores[device.id] != before


def _to_ask(view: FleetView, model: Model, able: set[str]) -> set[str]:
    """Name those that are `able` and online, and have neither measured this version nor just been asked."""
    due = able - _have_measured(view.session, view.context, model) - evaluating(view.session, view.context, model)
    if not due:
        return due
    if not model.on_trial:  # all devices measure a new backbone once, while they have its features
        due -= budgeted.spared_scores(view.session, view.context, model, able)
    due -= budgeted.waiting_to_score(view.session, model, due)
    since = view.context.fleet.clock() - wanted_sums.WAIT_S
    asked = (task for task in stored_tasks.open_tasks(view.session) if task.scored_backbone == model.backbone)
    return (due & view.names_there) - {task.device for task in asked if task.offered_at > since}


def _has_late_scores(view: FleetView, model: Model) -> bool:
    return any(backbone == model.backbone for backbone, _ in stored_tasks.late_scores(view.session))
