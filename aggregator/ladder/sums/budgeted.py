"""Devices on a budget: which sums and scores they are spared, and which wait for their energy.

A bystander is such a device that neither runs a rung nor waits for it. Without budgets, all of this takes one query.
"""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import replace
from math import inf

from sqlalchemy import func, select
from sqlalchemy.orm import Session

from aggregator import devices, ladder
from aggregator.context import JobContext
from aggregator.ladder.sums import collected_sums
from aggregator.models import scores, versions
from aggregator.policy import coverage, urgency
from aggregator.policy.coverage import Pictures
from aggregator.policy.training import LEAST_HELD_BACK
from aggregator.policy.urgency import BudgetedDevice, Target, Urgency
from aggregator.storage import columns
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device, DeviceSums, Model
from aggregator.tasks.planning import Work
from protocol.model.rungs import needs_training, parse_rung
from protocol.wire.messages import Status

_IS_ONLINE = Device.status == Status.ONLINE.value


def members(session: Session) -> dict[str, BudgetedDevice]:
    """Return the job's devices that have a budget and pictures, by name."""
    assert isinstance(session, JobSession)
    return session.once(_members)


def _members(session: Session) -> dict[str, BudgetedDevice]:
    keeps_budget = columns.KEEPS_ITS_BUDGET
    lacks_energy = _IS_ONLINE & (columns.LACKS_ENERGY | columns.HAS_PUT_OFF)
    rows = select(
        Device.id, Device.precision, columns.WANTS, columns.SAMPLES, Device.joined_at, keeps_budget, lacks_energy
    )
    rows = rows.where(devices.belongs(session), columns.HAS_BUDGET, columns.HAS_SAMPLES)
    return {
        name: BudgetedDevice(name, {runs, *wants.split()}, pictures or 0, joined_at, bool(keeps), bool(lacks))
        for name, runs, wants, pictures, joined_at, keeps, lacks in session.execute(rows)
    }


def without_energy(session: Session) -> set[str]:
    return {name for name, each in members(session).items() if each.lacks_energy}


def bystanders(session: Session, rung: str) -> set[str]:
    return {name for name, each in members(session).items() if rung not in each.rungs}


def _keeping(session: Session, names: Collection[str]) -> list[BudgetedDevice]:
    found = members(session)
    return [found[name] for name in names if name in found and found[name].keeps_budget]


def _target(session: Session, model: Model) -> Target:
    rung = model.rung
    baseline = None if model.released else versions.released(session).get(model.rung)
    return Target(
        rung,
        is_top=model.is_top,
        carries_labels=ladder.carries_labels(model),
        is_first=baseline is None or (needs_training(parse_rung(rung)) and not baseline.trained),
        is_measured=bool(scores.total(model).pictures),
        is_trained=bool(model.trained),
        made_at=session.scalar(select(func.min(Model.made_at)).where(Model.backbone == model.backbone)) or 0.0,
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


def urgency_of_sums(session: Session, model: Model, names: Collection[str]) -> dict[str, Urgency]:
    """Judge a version's sums for those of the devices that keep a budget."""
    keeping = _keeping(session, names)
    if not keeping:
        return {}
    target = _target(session, model)
    summed = _summed(session, model)
    is_current = (Device.id == DeviceSums.device) & (DeviceSums.source == columns.SOURCE)
    arrivals = select(DeviceSums.device, func.min(DeviceSums.received_at)).join(Device, is_current)
    arrived_at: dict[str, float] = dict(session.execute(arrivals.group_by(DeviceSums.device)).all())
    return {
        each.name: urgency.of_sums(
            each, target, has_sums=each.name in summed, labelled_at=arrived_at.get(each.name, inf)
        )
        for each in keeping
    }


def _summed(session: Session, model: Model) -> set[str]:
    return set(session.scalars(select(DeviceSums.device).where(DeviceSums.backbone == model.backbone)))


def waiting_to_sum(session: Session, model: Model, due: set[str]) -> set[str]:
    """Name those of the `due` devices whose sums wait for their energy."""
    return _may_wait(urgency_of_sums(session, model, due & without_energy(session)))


def spared_sums(session: Session, model: Model, due: set[str]) -> set[str]:
    """Name the bystanders among the `due` devices whose pictures a lower rung can do without.

    The top rung needs all pictures, since other models are compared with it. Stored sums are always renewed, or deleted
    pictures would stay. Each aggregator uses only the tolerance of its own devices, and offline devices use it first.
    """
    candidates = set() if model.is_top else due & bystanders(session, model.rung)
    summed = _summed(session, model) if candidates else set()
    candidates -= summed
    if not candidates:
        return candidates
    assert isinstance(session, JobSession)
    pictures, learned = session.once(_learned)
    present = set(session.scalars(select(Device.id).where(devices.belongs(session), _IS_ONLINE)))
    absent = pictures.keys() - present - candidates - summed
    in_order = {name: pictures.get(name, {}) for name in (*sorted(absent), *sorted(candidates))}
    return candidates & coverage.dispensable(in_order, learned)


def _learned(session: Session) -> tuple[dict[str, Pictures], Pictures]:
    """Return what the top rung has learned from each of this aggregator's devices, and from all of them."""
    top = versions.current(session)
    by_name = collected_sums.naming(session)
    rows = select(DeviceSums.device, DeviceSums.labels).where(collected_sums.is_learned(top), DeviceSums.leaf == "")
    pictures: dict[str, Pictures] = {name: by_name(labels) for name, labels in session.execute(rows)}
    total = Counter[str]()
    for own in pictures.values():
        total.update(own)
    return pictures, total & Counter(top.coverage)


# --- scores ---


def urgency_of_scores(session: Session, model: Model, names: Collection[str]) -> dict[str, Urgency]:
    """Judge a version's scores for those of the devices that keep a budget."""
    keeping = _keeping(session, names)
    if not keeping:
        return {}
    target = _target(session, model)
    return {each.name: urgency.of_score(each, target, has_scored=each.name in model.scores) for each in keeping}


def waiting_to_score(session: Session, model: Model, due: set[str]) -> set[str]:
    """Name those of the `due` devices whose scores wait for their energy."""
    return _may_wait(urgency_of_scores(session, model, due & without_energy(session)))


def spared_scores(session: Session, context: JobContext, model: Model, able: set[str]) -> set[str]:
    """Name the bystanders among the `able` devices, if others have measured enough pictures or are about to.

    Each rung is compared with the top rung on the same devices. So only devices without a budget, which measure all
    rungs, can stand in there.
    """
    candidates = able & bystanders(session, model.rung)
    others = able - (members(session).keys() if model.is_top else candidates)
    if not (candidates and others):
        return set()
    if scores.total(model, others & model.scores.keys()).held_back >= LEAST_HELD_BACK:
        return candidates
    there = session.scalars(select(Device.id).where(devices.are_there(session, context.fleet.clock()))).all()
    return set() if (others - model.scores.keys()).isdisjoint(there) else candidates
