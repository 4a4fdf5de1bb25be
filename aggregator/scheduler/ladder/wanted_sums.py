"""Which feature sums a version lacks, who can send them, and whether its classifier has to be solved again."""

import json
from collections import Counter
from collections.abc import Collection, Hashable
from dataclasses import replace
from functools import lru_cache, partial
from typing import Final

from bitfleet.aggregator import devices, draft
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.model_states import Stage
from bitfleet.aggregator.models import backbone, classes, versions
from bitfleet.aggregator.planner.judging import MissingData, gap_of
from bitfleet.aggregator.planner.waits import LEAF
from bitfleet.aggregator.scheduler import tasks
from bitfleet.aggregator.scheduler.ladder import budgeted, collected_sums, flipping, label_check, stages
from bitfleet.aggregator.scheduler.ladder.collected_sums import NO_SUMS
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage import stored_devices, stored_rounds, stored_sums, stored_tasks
from bitfleet.aggregator.storage.entries import START_CLASSIFIERS
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.stored_tasks import OpenTask
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.aggregator.transport.leaves.peers import AWAY_S
from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.class_names import match

WAIT_S: Final = 120.0
"""How long a round waits for devices that report no progress. Late sums still count."""
GONE_S: Final = 7 * 86_400.0
"""A device that has been away for this long may never send sums for a new backbone."""
PACE_S: Final = 60.0
"""The longest pause after rounds that have failed."""
FIRST_BACKOFF_S: Final = 6.0
"""The pause after one such round. It doubles with each further one."""
LEAST_PACE_S: Final = 1.0
DEVICE_PACE_S: Final = 0.03
"""The least time between versions, and what each device adds: all of them fetch and evaluate each one."""
TRAINING_PACES: Final = 3
"""During a run, each device adds this many times as much. Otherwise a large fleet's versions leave it no time."""


def outdated_devices(session: JobSession, model: Model) -> set[str]:
    """Name the devices that should send sums for a version's backbone, and whose budget is no obstacle."""
    due = _needed(session, model)
    return due and due - budgeted.waiting_to_sum(session, model, due)


def waiting_for_energy(session: JobSession, model: Model) -> set[str]:
    """Name the devices whose sums a version needs, and gets when they have the energy."""
    if not stored_devices.without_energy(session):
        return set()
    return budgeted.waiting_to_sum(session, model, _needed(session, model))


def excused(session: JobSession, model: Model) -> dict[str, int]:
    """Count the pictures of the devices that are not asked for a version's sums because of their budgets."""
    members = budgeted.members(session)
    due = without_current_sums(session, model) if members else set()
    names = budgeted.spared_sums(session, model, due) | budgeted.waiting_to_sum(session, model, due)
    return {name: members[name].pictures for name in names}


def _needed(session: JobSession, model: Model) -> set[str]:
    question = "needed sums", model.version
    needed = draft.once(question, partial(_find_needed, session, model))
    _end_turn_after_many(question, needed)
    return needed


def _end_turn_after_many(question: Hashable, names: Collection[str]) -> None:
    """All devices lack sums for a new backbone. In a large fleet, going through them takes a turn of the plan."""
    if len(names) > devices.PORTION:
        draft.end_turn_if_long(after=question)


def _find_needed(session: JobSession, model: Model) -> set[str]:
    due = without_current_sums(session, model)
    return due and due - budgeted.spared_sums(session, model, due)


def without_current_sums(session: JobSession, model: Model) -> set[str]:
    """Name the devices with pictures whose sums for a version's backbone are missing or out of date."""
    known = classes.known(session)
    if known is None:
        return set()
    return {
        name
        for name, is_same, summed, own in stored_sums.possibly_outdated(session, model.backbone, len(known.names))
        if not is_same or max(_positions(own, known.names), default=-1) >= summed
    }


@lru_cache(maxsize=1024)
def _positions(own: str, names: tuple[str, ...]) -> frozenset[int]:
    """Return the positions of a device's classes, which are given as JSON."""
    return frozenset(match(tuple(json.loads(own)), names).index.values())


def _to_ask(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the devices whose sums are outdated or have forbidden turns, and that are not computing new ones."""
    due = outdated_devices(session, model) | flipping.with_forbidden(session, context, model)
    return due and _knowing_network(session, context, model, due) - computing(session, context, model)


def _knowing_network(session: JobSession, context: JobContext, model: Model, names: set[str]) -> set[str]:
    """Leave out the agents that run the job's network, but are too old for the one that it is moving to."""
    if context.move is None or context.move.backbone != model.backbone:
        return names
    return names & stored_devices.capable_members(session, devices.capability_for(context.move.job))


def computing(session: JobSession, context: JobContext, model: Model) -> set[str]:
    return {task.device for task in open_tasks(session, context, [model.backbone])}


def open_tasks(
    session: JobSession, context: JobContext, backbones: Collection[str], device: str | None = None
) -> list[OpenTask]:
    """List the tasks of sums that are still being worked on, and will count."""
    since = context.fleet.clock() - context.job.deadline_s
    recent = (task for task in stored_tasks.open_tasks(session, device) if task.opened_at > since)
    return [task for task in recent if task.summed_backbone and task.summed_backbone in backbones]


def awaits_reports(context: JobContext, model: Model) -> bool:
    """Whether a version is so new that some leaves have yet to report on it. A round now would need a second one."""
    return bool(_leaves_yet_to_report(context, model))


def _leaves_yet_to_report(context: JobContext, model: Model) -> set[str]:
    if not 0 <= context.fleet.clock() - model.made_at < AWAY_S:
        return set()
    parts = {name: each.backbones.get(model.backbone) for name, each in context.leaf_ladders().items()}
    return {name for name, part in parts.items() if part is None or part.version != model.version}


def leaves_without_sums(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the online leaves that have sums for a backbone, which are lost or were never stored here."""
    able = {name for name, own in context.leaf_backbones(model.backbone).items() if own.has_sums}
    stored = stored_sums.of_leaves(session) if able else ()
    return able - {row.leaf for row in stored if row.backbone == model.backbone and not row.is_damaged}


def _leaves_to_ask(session: JobSession, context: JobContext, model: Model) -> dict[str, int]:
    """Return the online leaves that have new sums for a backbone, with their number of devices."""
    with_new_sums = {name: own.news for name, own in context.leaf_backbones(model.backbone).items() if own.news}
    return dict.fromkeys(leaves_without_sums(session, context, model), 1) | with_new_sums


def has_changed(session: JobSession, context: JobContext, model: Model) -> bool:
    """Whether a version was solved from other sums or class names than today's, or its files are damaged.

    Sums whose classifier was rejected are not tried again. A leaf compares with what it has last sent to its root.
    """
    freshness = collected_sums.assess_stored(session, model)
    now = freshness.present.sums
    if context.fleet.root is not None:
        return now != (stored_rounds.last_added_sums(session, model.backbone) or NO_SUMS)
    rejected = stored_rounds.last_rejected_sums(session, model.backbone, model.version)
    ignores_sums = "needs" in model.inputs  # an earlier release has kept the start model unchanged
    is_unrecorded = (not model.sums or ignores_sums) and now != NO_SUMS
    is_new = now != rejected if rejected else freshness.needs_solving or is_unrecorded
    if now == NO_SUMS:  # only the top rung is withdrawn for that
        is_withdrawable = bool(model.held_out) and is_main(model) and not context.job.helpers
        return is_new and (is_withdrawable or model.backbone in (START_CLASSIFIERS.get(session) or ()))
    return is_new or (bool(model.held_out) and not context.fleet.blobs.damaged.isdisjoint(model.files))


def gap(session: JobSession, context: JobContext, model: Model) -> MissingData:
    """Compare the sums for a version's backbone with those of the top rung, which has all that the fleet knows."""
    question = "gap", model.version
    found = draft.once(question, partial(_find_gap, session, context, model))
    _end_turn_after_many(question, found.missing)
    return found


def _find_gap(session: JobSession, context: JobContext, model: Model) -> MissingData:
    top = versions.current(session)
    if model.backbone == top.backbone:
        return MissingData()
    released = session.once(versions.released).get(model.rung) if model.on_trial else None
    if released and (lost := label_check.lost_by_replacing(session, released, model.backbone)).classes:
        return lost
    by_name = collected_sums.naming(session)
    missing = {
        device or f"{LEAF}{leaf}": by_name(Counter(learned) - Counter(summed) if summed else learned)
        for device, leaf, learned, summed, _ in stored_sums.possibly_behind(session, model.backbone, top.backbone)
    }
    if not missing:
        return MissingData()
    spared = budgeted.spared_sums(session, model, set(missing))
    waiting = budgeted.waiting_to_sum(session, model, set(missing))
    found = gap_of(missing, top.coverage, _about_to_send(session, context, model) - spared - waiting)
    return replace(found, holders=tuple(name for name in found.holders if name not in spared))


def of_absent(session: JobSession, context: JobContext, model: Model) -> dict[str, int]:
    """Count the pictures that a backbone lacks, by device or leaf, except those that are `excused`."""
    missing = Counter(gap(session, context, model).missing)
    for name, own in context.leaf_backbones(model.backbone).items():
        missing[f"{LEAF}{name}"] -= own.excused_pictures
    return dict(missing - Counter(excused(session, model)))


def gone(session: JobSession, context: JobContext) -> MissingData:
    """Return what any new backbone would lack, because devices are held back, were revoked or have long been away."""
    top = versions.current(session)
    if (lost := label_check.lost_by_replacing(session, top)).classes:
        return lost
    seen_before = (context.fleet.clock() - GONE_S) // PACE_S * PACE_S  # rounded, so that the answer can be reused
    absent = stored_sums.learned_from_absent(session, top.backbone, seen_before)
    by_name = collected_sums.naming(session)
    return gap_of({device: by_name(labels) for device, labels in absent.items()}, top.coverage)


def _about_to_send(session: JobSession, context: JobContext, model: Model) -> set[str]:
    """Name the devices and leaves that are online, except those that were asked long ago and have not answered."""
    now = context.fleet.clock()
    there = _knowing_network(session, context, model, devices.names_there(session, now, with_pictures=True))
    there -= {task.device for task in open_tasks(session, context, [model.backbone]) if task.offered_at <= now - WAIT_S}
    there -= stored_devices.without_precision(session)  # an agent that is too old is never asked
    return there | {f"{LEAF}{name}" for name in _leaves_to_ask(session, context, model)}


def still_missing(session: JobSession, before: Model, backbone: str) -> dict[str, int]:
    """Return those of a version's `missing` pictures whose device or leaf has not sent sums for a backbone since."""
    if not before.missing:
        return {}
    of_leaves = (row for row in stored_sums.of_leaves(session) if row.backbone == backbone)
    settled = {f"{LEAF}{row.leaf}" for row in of_leaves if row.received_at > before.made_at}
    settled.update(stored_sums.present_labels_arrived_at(session, backbone), stored_devices.in_other_jobs(session))
    return {name: pictures for name, pictures in before.missing.items() if name not in settled}


def is_main(row: Model) -> bool:
    """Whether this is the top rung's released version."""
    return row.is_top and not row.on_trial


def senders(view: FleetView, model: Model) -> list[Device]:
    """Select the devices that are asked for a version's sums. Later turns of a plan only drop those that have left."""
    selected = draft.once(("senders", model.version), lambda: view.first(MAX_UPDATES, _online_to_ask(view, model)))
    there = view.names_there - stored_devices.quarantined_names(view.session) if selected else set()
    return [row for row in selected if row.id in there]


def flip_senders(view: FleetView, model: Model, most: int = MAX_UPDATES) -> list[Device]:
    """Select the devices that are asked for a released version's sums only because of turns."""
    due = flipping.lagging(view.session, view.context, model)
    if not due:
        return []
    due -= without_current_sums(view.session, model) | computing(view.session, view.context, model)
    return view.first(most, due & view.names_there)


def _online_to_ask(view: FleetView, model: Model) -> set[str]:
    due = _to_ask(view.session, view.context, model)
    return due and due & view.names_there


def can_ask(view: FleetView, model: Model) -> bool:
    """Whether a device or a leaf that is online has new sums for a version's backbone."""
    return bool(leaves_for(view, model) or view.first(1, _online_to_ask(view, model)))


def leaves_for(view: FleetView, model: Model) -> dict[str, int]:
    if not model.held_out and model.on_trial and awaits_reports(view.context, model):
        return {}
    found = _leaves_to_ask(view.session, view.context, model)
    if is_main(model):
        found |= view.leaves
    outdated = _leaves_yet_to_report(view.context, model) if model.held_out else ()  # they count its sums as new
    return {name: devices for name, devices in found.items() if name not in outdated}


def changed_devices(view: FleetView, model: Model) -> int:
    """Count a leaf's devices that have new sums for a backbone. At least 1 if its stored sums have changed."""
    due = _to_ask(view.session, view.context, model)
    able = len(due and due & view.names_that_can(feature_sums.CAPABILITY))
    return min(MAX_UPDATES, able) or int(has_changed(view.session, view.context, model))


def has_files(session: JobSession, context: JobContext, model: Model) -> bool:
    """Whether the backbone's weights, and the file that computes its features, are there and intact."""
    file = backbone.features_file(session, model.backbone)
    weights = backbone.quantized(session, model.backbone).get(model.rung)
    if file is not None and file.version < backbone.origin(session).version:
        return False  # it is from an earlier time with this network, and may be gone
    return file is not None and weights not in context.fleet.blobs.damaged


def last_turn(session: JobSession, context: JobContext, model: Model) -> tuple[int, bool]:
    """Return the last round of sums for a backbone, and whether it is too soon for another. A leaf is never paced."""
    last = stored_rounds.last_for_sums(session, model.backbone)
    if last is None:
        return 0, False
    if last.closed_at is None or context.fleet.root is not None:
        return last.number, False
    now = context.fleet.clock()
    devices_s = fleet_pace_s(session, context)
    longer_s = TRAINING_PACES * devices_s
    is_held_for_run = longer_s > LEAST_PACE_S and model.released and _has_trained_since(session, now - longer_s)
    pace_s = max(LEAST_PACE_S, longer_s if is_held_for_run else devices_s)
    if failures := len(tasks.failed_in_a_row(session)):
        pace_s = max(pace_s, min(PACE_S, FIRST_BACKOFF_S * 2 ** (failures - 1)))
    until = last.closed_at + pace_s
    is_paced = last.closed_at <= now < until
    if is_paced and not now < context.paced_until < until:
        context.paced_until = until
    return last.number, is_paced


def fleet_pace_s(session: JobSession, context: JobContext) -> float:
    """Return the time that the aggregator with the most devices gets to deliver a version."""
    leaves = context.fleet.peers.all()
    return DEVICE_PACE_S * max([stored_devices.count_members(session), *(leaf.report.members for leaf in leaves)])


def _has_trained_since(session: JobSession, since: float) -> bool:
    """Whether a run has rounds to go, and has merged one lately."""
    return any(stages.of(row) is Stage.TRAINING and row.made_at > since for row in versions.candidates(session))
