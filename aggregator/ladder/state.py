"""Read the policy's snapshot of a job with a solved classifier. Queries are narrow, since a fleet may be large."""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from functools import cache, partial
from statistics import fmean
from typing import Final

from bitfleet.aggregator import classes, devices, ladder
from bitfleet.aggregator.budgets.training_budget import DAY_S
from bitfleet.aggregator.devices.failures import decline_detail, decline_reason
from bitfleet.aggregator.ladder import (
    carries_labels,
    few_bits,
    inherited,
    next_network,
    requests,
    shared_layers,
    version_state,
    wanted_scores,
)
from bitfleet.aggregator.ladder.sums import wanted_sums
from bitfleet.aggregator.ladder.training import paused_training, rungs, schedule, training_team
from bitfleet.aggregator.models import backbone, quantizing, versions
from bitfleet.aggregator.policy.candidates import Outcome
from bitfleet.aggregator.policy.reasons import LEAF, Ending
from bitfleet.aggregator.policy.runs import Result
from bitfleet.aggregator.policy.snapshot import (
    EnergyWaits,
    PausedRound,
    RungState,
    Snapshot,
    Trainers,
    Training,
    Version,
)
from bitfleet.aggregator.storage.job_state import stored_devices, stored_rounds, stored_sums, stored_tasks
from bitfleet.aggregator.storage.tables import FINISHED, TOP_RUNG, Device, Model, Round
from bitfleet.aggregator.tasks.planning import terms_of
from bitfleet.aggregator.tasks.view import FleetView
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES
from bitfleet.protocol.model.rungs import needs_training, parse_rung

RECENT_ROUNDS: Final = 20
"""More than one turn of all rungs and their candidates."""
_INSTALLING_S: Final = wanted_sums.PACE_S
"""How long flips wait for devices to install a new version. One that fails to must not hold them up."""


def read(view: FleetView, *, trains: bool = True) -> Snapshot:
    """Read the snapshot. Unless the policy `trains`, leave out the state of training."""
    session = view.session
    context = view.context
    released = versions.released(session)
    top = released[TOP_RUNG]
    candidates = {row.rung: row for row in versions.candidates(session)}
    wanted = ladder.in_demand(session, context) if top.held_out else []
    lower = [rung for rung in wanted if rung != TOP_RUNG]
    carriers = filter(carries_labels, [*released.values(), *candidates.values()])
    known = classes.known(session)
    found = Snapshot(
        rungs=[_rung(view, rung, released, candidates, is_wanted=rung in wanted) for rung in (*lower, TOP_RUNG)],
        find_trainers=cache(partial(_trainers, view)),
        pictures=top.fleet_pictures,
        classes=len(known.classes) if known else 0,
        training_share=context.job.training_share,
        least_trainers=context.job.least,
        is_quantizing=quantizing.is_running(context),
        other_work_in=_other_work_in(view, {row.backbone for row in carriers}),
        is_inherited=top.is_inherited and len(top.coverage) < LEAST_CLASSES,
        lacking_classes=inherited.lacking_classes(top),
    )
    if trains and any(rung.released and rung.released.lacks_turns for rung in found.rungs):
        found = replace(found, is_installing=any(_is_being_installed(view, row) for row in released.values()))
    if not (trains and found.training_share and top.held_out):
        return found
    return replace(
        found,
        paused=_paused(view),
        gone=wanted_sums.gone(session, context),
        failures=_failures(view),
        held_s=paused_training.held_s(context, paused_training.newest(session)),
    )


def _rung(
    view: FleetView, rung: str, released: Mapping[str, Model], candidates: Mapping[str, Model], *, is_wanted: bool
) -> RungState:
    row = released.get(rung)
    candidate = candidates.get(rung)
    teacher = few_bits.untried_teacher(view.session, view.context.job, rung)
    source = teacher or next_network.origin_for(view.session, rung)
    integers = backbone.quantized(view.session, source.backbone).get(rung)
    shares_training = rung != TOP_RUNG and rung in map(str, view.context.job.sharing_rungs)
    is_moving = rung == TOP_RUNG and view.context.move is not None
    return RungState(
        rung,
        released=_version(view, row) if row else None,
        candidate=_version(view, candidate, row) if candidate else None,
        is_top=rung == TOP_RUNG,
        is_wanted=is_wanted,
        may_train=rung in ladder.to_train(view.session, view.context),
        is_training_requested=view.session.once(requests.stored).get(rung, False),
        needs_training=_needs_training(view, rung),
        is_quantized=integers is not None and integers not in view.context.fleet.blobs.damaged,
        failure=quantizing.failure(view.context, rung),
        last_training=_last_training(view, rung, row),
        shares_training=shares_training,
        lacks_shared_layers=shares_training and shared_layers.are_untried(view.session, released[TOP_RUNG], row),
        has_start=row is not None and row.is_inherited,
        is_refit_due=teacher is not None,
        is_superseded=is_moving or (row is not None and few_bits.is_discarded(view.session, row)),
        teacher=few_bits.teacher_of(view.context.job, rung),
    )


def _is_being_installed(view: FleetView, row: Model) -> bool:
    is_new = 0 <= view.context.fleet.clock() - row.made_at < _INSTALLING_S
    return is_new and row.rung in stored_devices.rungs_being_installed(view.session)


def _needs_training(view: FleetView, rung: str) -> bool:
    """Leaves do not learn that a training has lost, so their devices wait for one that is released."""
    is_awaited_at_leaves = rung in ladder.wanted_at_leaves(view.context.fleet, view.context.name)
    return needs_training(parse_rung(rung)) if is_awaited_at_leaves else few_bits.awaits_training(view.session, rung)


def _version(view: FleetView, row: Model, baseline: Model | None = None) -> Version:
    found = replace(version_state.read(view.session, view.context, row, baseline), just_failed=_just_failed(view, row))
    if found.is_in_training:
        return found
    solved_in, is_paced = wanted_sums.last_turn(view.session, view.context, row)
    # A large fleet is paced nearly always, and comparing sums reads every device. Only first scores ask meanwhile.
    compares_sums = not (is_paced and found.score.pictures)
    return replace(
        found,
        has_files=wanted_sums.has_files(view.session, view.context, row),
        has_changed=compares_sums and wanted_sums.has_changed(view.session, view.context, row),
        can_ask=compares_sums and wanted_sums.can_ask(view, row),
        is_paced=is_paced,
        can_measure=wanted_scores.can_measure(view, row),
        solved_in=solved_in,
        lacks_turns=row.released and bool(wanted_sums.turners(view, row, 1)),
        energy=_energy_waits(view, row),
    )


def _energy_waits(view: FleetView, row: Model) -> EnergyWaits:
    sums = {name: [name] for name in sorted(wanted_sums.waiting_for_energy(view.session, row))}
    scores = sorted(wanted_scores.waiting_for_energy(view, row))
    for name, part in view.context.leaf_backbones(row.backbone).items():
        scores += part.waiting_to_score
        if part.waiting_to_sum:
            sums[f"{LEAF}{name}"] = part.waiting_to_sum
    return EnergyWaits(sums, scores)


def _just_failed(view: FleetView, row: Model) -> bool:
    now = view.context.fleet.clock()
    failures = stored_rounds.failures_from(view.session, row.version)
    return any(0 <= now - (failed.closed_at or 0.0) <= wanted_sums.PACE_S for failed in failures)


def _other_work_in(view: FleetView, in_use: set[str]) -> int:
    recent = stored_rounds.labelled_backbones(view.session, RECENT_ROUNDS)
    return next((number for number, labelled in recent.items() if labelled not in in_use), 0)


def _last_training(view: FleetView, rung: str, released: Model | None) -> Training | None:
    """A run that was withdrawn or dropped half-way does not count, so that the rung is trained again."""
    rounds = schedule.last_rounds(view.session, rung, rungs.ROUNDS)
    if not rounds:
        return inherited.last_training(view.session, rung)
    last = rounds[0]
    place = schedule.of_round(last)
    if last.ending != Ending.DIVERGED:
        made = view.session.get(Model, last.number)
        if made is None or ladder.is_withdrawn(view.session, made) or not place.is_last:
            return None
    durations_s = ((row.closed_at or 0.0) - schedule.began_at(view.session, row) for row in rounds[: place.done + 1])
    took_s = max(wanted_sums.PACE_S, (place.done + 1) * fmean(durations_s))
    age_s = abs(view.context.fleet.clock() - (last.closed_at or 0.0))
    run = place.run
    if run.plans_second and stored_devices.count_metered(view.session):
        run = replace(run, plans_second=False)
    terms = terms_of(last)
    return Training(terms.trained_pictures, terms.trained_classes, took_s, age_s, run, _result(view, last, released))


def _result(view: FleetView, last: Round, released: Model | None) -> Result:
    """Say what has become of the run that ended with this round."""
    terms = terms_of(last)
    trained_in = released.trained_in if released else []
    if released and needs_training(parse_rung(released.rung)) and max(trained_in, default=0) > last.number:
        return Result.OUTDATED  # by a refit
    if last.ending == Ending.DIVERGED or terms.outcome == Outcome.RUINED:
        return Result.DIVERGED
    if last.number not in trained_in or not view.context.job.passes_per_picture:
        return Result.FINAL
    if ladder.run_or_requested(view.session, view.context).isdisjoint([terms.rung, *terms.rungs]):
        return Result.FINAL
    return Result.GAINED if terms.outcome == Outcome.GAINED else Result.RELEASED


def _paused(view: FleetView) -> PausedRound | None:
    row = paused_training.under_way(view.session)
    if row is None or row.state not in FINISHED:
        return None
    found = paused_training.in_fleet(view.session, view.context, row)
    return PausedRound(terms_of(row).rung, row.base_version, found.updates, found.working)


def _failures(view: FleetView) -> list[str]:
    since = view.context.fleet.clock() - DAY_S
    return [row.note for row in stored_rounds.failed_tuning(view.session) if (row.closed_at or 0.0) > since]


def _trainers(view: FleetView, rung: str) -> Trainers:
    if training_team.has_enough_among_few(view, rung):
        return Trainers(view.context.job.least)
    ready = view.once(training_team.eligible)
    team = training_team.current_team(view, rung)
    count = team.count
    if count >= view.context.job.least:
        if not view.context.job.fleet_j_per_day:
            return Trainers(count)
        round_j = training_team.round_j(view.session, view.context, team)
        return Trainers(count, round_j=round_j, fleet_left_j=view.once(training_team.fleet_left_j))
    if why := training_team.why_unaffordable(view, ready, rung) or _why_put_off(view, ready):
        return Trainers(count, why)
    for device in ready:
        if why := training_team.why_unable(view.context.job, device, rung):
            return Trainers(count, f"{device.id} cannot, because {why}")
    return Trainers(count, _why_left_out(view, ready) or f"'{spell('device list')}' shows why the others cannot")


def _why_left_out(view: FleetView, ready: Sequence[Device]) -> str:
    """Describe a device with pictures that rounds do not ask, or whose labels are distrusted. Empty without one."""
    row = stored_devices.another_with_pictures(view.session, frozenset(row.id for row in ready))
    if row is not None and (why := view.why_excluded(row)):
        return f"{row.id} cannot, because {why}"
    name = min(stored_sums.distrusted_devices(view.session), default="")
    return f"{name} cannot, because its labels contradict those of the others" if name else ""


def _why_put_off(view: FleetView, ready: Sequence[Device]) -> str:
    """Describe a device that has declined its last training. Empty if there is none."""
    at = view.context.fleet.clock()
    resting = next((row for row in ready if devices.rests(row.train_retry_at, at)), None)
    if resting is None:
        return ""
    note = stored_tasks.last_tuning_note(view.session, resting.id)
    return f"{resting.id} has put it off ({decline_detail(note)})" if decline_reason(note) else ""
