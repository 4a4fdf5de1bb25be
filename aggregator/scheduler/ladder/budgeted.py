"""Devices on a budget: which sums and scores they are spared, and which wait for their energy.

A non-user of a rung is such a device that neither runs it nor waits for it.
Without budgets, all of this takes one query.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from math import inf

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.merge import MAX_UPDATES
from bitfleet.aggregator.models import scores, versions
from bitfleet.aggregator.planner import budgets, judging
from bitfleet.aggregator.planner.budgets import BudgetedDevice, Target, Urgency
from bitfleet.aggregator.planner.judging import Pictures
from bitfleet.aggregator.planner.next_work import LEAST_HELD_BACK
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import collected_sums
from bitfleet.aggregator.scheduler.tasks import Work
from bitfleet.aggregator.storage import stored_devices, stored_models, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Model
from bitfleet.protocol.model.rungs import needs_training, parse_rung


def members(session: JobSession) -> dict[str, BudgetedDevice]:
    """Return the job's devices that have a budget and pictures, by name."""
    return session.once(stored_devices.on_budget)


def _members_among(session: JobSession, names: Collection[str]) -> list[BudgetedDevice]:
    """In a large fleet, it is far cheaper to look up a few than to read all `members`."""
    if not names:
        return []
    found = stored_devices.on_budget(session, frozenset(names)) if len(names) <= MAX_UPDATES else members(session)
    return [found[name] for name in names if name in found]


def non_users(session: JobSession, rung: str, among: Collection[str] | None = None) -> set[str]:
    if among is not None and not among:
        return set()
    found = stored_devices.on_budget_without(session, rung)
    return found if among is None else found.intersection(among)


def keeping_budget(session: JobSession, names: Collection[str]) -> list[BudgetedDevice]:
    return [each for each in _members_among(session, names) if each.keeps_budget]


def _target(session: JobSession, model: Model) -> Target:
    rung = model.rung
    baseline = None if model.released else versions.released(session).get(model.rung)
    return Target(
        rung,
        is_top=model.is_top,
        carries_labels=ladder.carries_labels(model),
        is_first=baseline is None or (needs_training(parse_rung(rung)) and not baseline.trained),
        is_measured=bool(scores.total(scores.of_backbone(session, model.backbone)).pictures),
        is_trained=bool(model.trained),
        made_at=stored_models.backbone_made_at(session, model.backbone),
    )


def with_flags(work: Mapping[Device, Work], urgencies: Mapping[str, Urgency]) -> dict[Device, Work]:
    found = dict(work)
    for row, own in work.items():
        if each := urgencies.get(row.id):
            flags = {"may_wait": each is Urgency.MAY_WAIT, "is_setup": each is Urgency.SETUP}
            found[row] = replace(own, fields={**own.fields, **flags})
    return found


def _may_wait(urgencies: Mapping[str, Urgency]) -> set[str]:
    return {name for name, each in urgencies.items() if each is Urgency.MAY_WAIT}


# --- sums ---


def urgency_of_sums(session: JobSession, model: Model, names: Collection[str]) -> dict[str, Urgency]:
    """Judge a version's sums for those of the devices that keep a budget."""
    keeping = keeping_budget(session, names)
    if not keeping:
        return {}
    target = _target(session, model)
    summed = stored_sums.summed_devices(session, model.backbone)
    arrived_at = stored_sums.present_labels_arrived_at(session)
    return {
        each.name: budgets.urgency_of_sums(
            each, target, has_sums=each.name in summed, labelled_at=arrived_at.get(each.name, inf)
        )
        for each in keeping
    }


def waiting_to_sum(session: JobSession, model: Model, due: set[str]) -> set[str]:
    """Name those of the `due` devices whose sums wait for their energy."""
    return _may_wait(urgency_of_sums(session, model, due & stored_devices.without_energy(session)))


def spared_sums(session: JobSession, model: Model, due: set[str]) -> set[str]:
    """Name the non-users among the `due` devices whose pictures a lower rung can do without.

    The top rung needs all pictures, since other models are compared with it. Stored sums are always renewed, or deleted
    pictures would stay. Each aggregator uses only the tolerance of its own devices, and offline devices use it first.
    """
    candidates = set() if model.is_top else non_users(session, model.rung, due)
    summed = stored_sums.summed_devices(session, model.backbone) if candidates else set()
    candidates -= summed
    if not candidates:
        return candidates
    labels, learned = session.once(_learned)
    present = stored_devices.online_members(session).keys()
    absent = labels.keys() - present - candidates - summed
    by_name = collected_sums.naming(session)
    in_order = {name: by_name(labels.get(name, {})) for name in (*sorted(absent), *sorted(candidates))}
    return candidates & judging.dispensable(in_order, learned)


def _learned(session: JobSession) -> tuple[dict[str, stored_sums.Labels], Pictures]:
    """Return what the top rung has learned from each of this aggregator's devices, and from all of them."""
    top = versions.current(session)
    labels = {name: own for name, own in stored_sums.learned_labels(session, top.backbone) if name}
    total = Counter[str]()
    for own in labels.values():
        total.update(own)
    return labels, Counter(collected_sums.naming(session)(total)) & Counter(top.coverage)


# --- scores ---


def urgency_of_scores(session: JobSession, model: Model, names: Collection[str]) -> dict[str, Urgency]:
    """Judge a version's scores for those of the devices that keep a budget."""
    keeping = keeping_budget(session, names)
    if not keeping:
        return {}
    target = _target(session, model)
    measured = scores.of_backbone(session, model.backbone)
    return {each.name: budgets.urgency_of_score(each, target, has_scored=each.name in measured) for each in keeping}


def waiting_to_score(session: JobSession, model: Model, due: set[str]) -> set[str]:
    """Name those of the `due` devices whose scores wait for their energy."""
    return _may_wait(urgency_of_scores(session, model, due & stored_devices.without_energy(session)))


def spared_scores(session: JobSession, context: JobContext, model: Model, able: set[str]) -> set[str]:
    """Name the non-users among the `able` devices, if others have measured enough pictures or are about to.

    Each rung is compared with the top rung on the same devices. So only devices without a budget, which measure all
    rungs, can stand in there.
    """
    candidates = non_users(session, model.rung, able)
    others = able - (stored_devices.on_budget_without(session, None) if model.is_top else candidates)
    if not (candidates and others):
        return set()
    measured = scores.of_backbone(session, model.backbone)
    if scores.total(scores.only(measured, others)).held_back >= LEAST_HELD_BACK:
        return candidates
    there = devices.names_there(session, context.fleet.clock())
    return set() if (others - measured.keys()).isdisjoint(there) else candidates
