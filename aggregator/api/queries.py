"""Read-only queries for devices, jobs and classes, shared by the API, the web page and monitoring."""

from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy import ColumnElement, exists, func, or_, select
from sqlalchemy.orm import InstrumentedAttribute, defer

from bitfleet.aggregator import devices, health
from bitfleet.aggregator.api import device_schemas, fleet_schemas, gains
from bitfleet.aggregator.api.day_views import day_view
from bitfleet.aggregator.api.members import device_agent_view
from bitfleet.aggregator.api.models import ClassesView, ClassView, DoubtView
from bitfleet.aggregator.api.paging import ALL, Page, Window, page_of, view
from bitfleet.aggregator.api.rounds import update_bytes
from bitfleet.aggregator.api.running import _accuracy_on, model_on
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health.reading import last_updates
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.models import classes, deployed, evaluation, versions
from bitfleet.aggregator.models.classes.lists import ClassList
from bitfleet.aggregator.models.deployed import MOST_GAINING_DEVICES
from bitfleet.aggregator.planner import budgets, round_cost, team
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.rungs import advice
from bitfleet.aggregator.planner.rungs.reasons import PREPARING
from bitfleet.aggregator.planner.selection import Exclusions
from bitfleet.aggregator.rounds import eligibility, kinds
from bitfleet.aggregator.rounds.kinds import masked_solve, tune
from bitfleet.aggregator.scheduler import balance, quarantine, trainers
from bitfleet.aggregator.scheduler.ladder import flipping, network_advice
from bitfleet.aggregator.scheduler.tasks import newest_round
from bitfleet.aggregator.storage import columns, stored_sums
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    Device,
    DeviceSums,
    Energy,
    Export,
    Model,
    Pause,
    RefusalCount,
    Round,
    Update,
)
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.rungs import parse_typed, stored_name
from bitfleet.protocol.wire.messages import Purpose, Status

RECEIPTS_SHOWN = 50
SUMS = "nothing: it sends feature sums, from which the classifier is fitted"
"""What a device trains if the classifier is solved and the device does not train the backbone."""
LAYERS = (
    "the quantized backbone of each rung in use, if its budget allows; the classifier is fitted from its feature sums"
)
"""The same for a device that can train the backbone."""


@dataclass(frozen=True, slots=True)
class DeviceFilter:
    """A device filter. Empty fields match all but revoked devices, and `name` matches part of an id or display name.

    `ids` restricts the result to these devices, unless it is None. `jobs_without_size` store `precision` without its
    pixels, because those are their network's own.
    """

    name: str = ""
    status: str = ""
    precision: str = ""
    group: str = ""
    job: str = ""
    ids: Collection[str] | None = None
    jobs_without_size: Collection[str] = ()

    def in_fleet(self, fleet: FleetContext) -> "DeviceFilter":
        """Read `precision` as people type it. A rung that cannot exist, such as W99A8, matches no device."""
        if not self.precision:
            return self
        try:
            rung = str(parse_typed(self.precision))
        except Unsupported:
            return self
        jobs = [name for name, context in fleet.jobs.items() if stored_name(rung, context.job.network) != rung]
        return replace(self, precision=rung, jobs_without_size=jobs)


EVERY = DeviceFilter()


def _conditions(only: DeviceFilter) -> list[ColumnElement[bool]]:
    conditions: list[ColumnElement[bool]] = []
    if only.name:
        conditions.append(
            or_(*(each.contains(only.name, autoescape=True) for each in (Device.id, Device.display_name)))
        )
    conditions.append(Device.revoked.is_(True) if only.status == "revoked" else ~Device.revoked)
    if only.status == "quarantined":
        conditions.append(Device.quarantined != "")
    elif only.status and only.status != "revoked":
        conditions.append(Device.status == only.status)
    if only.precision:
        is_at_own_size = Device.job.in_(only.jobs_without_size) & (Device.precision == only.precision.partition("@")[0])
        conditions.append((Device.precision == only.precision) | is_at_own_size)
    equal = ((Device.group, only.group), (Device.job, only.job))
    conditions += [column == value for column, value in equal if value]
    if only.ids is not None:
        conditions.append(Device.id.in_(only.ids))
    return conditions


def device_count(session: JobSession, only: DeviceFilter) -> int:
    return session.scalar(select(func.count()).select_from(Device).where(*_conditions(only))) or 0


def device_views(
    session: JobSession,
    fleet: FleetContext,
    window: Window = ALL,
    only: DeviceFilter = EVERY,
    *,
    by: Sequence[InstrumentedAttribute[Any]] = (),
    descending: bool = False,
) -> Page[device_schemas.DeviceView]:
    """Devices that match a filter, ordered by some columns and then by name."""
    page = page_of(session, Device, _conditions(only), [*by, Device.id], window, newest_first=descending)
    excluded = eligibility.excluded_of_all_jobs(session, fleet, page.rows)
    standing = _standing(session, page.rows, fleet.clock())
    return page.map(
        lambda row: view(device_schemas.DeviceView, row, **_device(fleet, row, excluded), **standing[row.id])
    )


def device_detail(session: JobSession, fleet: FleetContext, name: str) -> device_schemas.DeviceDetail | None:
    row: Device | None = session.get(Device, name)
    if row is None:
        return None
    now = fleet.clock()
    excluded = eligibility.excluded_of_all_jobs(session, fleet, [row])
    standing = _standing(session, [row], now)
    session.enter(row.job)
    payload_bytes, fp32_bytes = update_bytes(session, name)
    newest = select(Update).where(Update.device == name).order_by(Update.received_at.desc()).limit(RECEIPTS_SHOWN)
    counts = session.scalars(select(RefusalCount).where(RefusalCount.device == name))
    context = fleet.jobs[row.job]
    model = model_on(session, context, row)
    return view(
        device_schemas.DeviceDetail,
        row,
        **_device(fleet, row, excluded),
        **standing[name],
        public_key=row.public_key.hex(),
        reason_code=row.choice.code,
        notes=advice.clauses(row, context.job.rung_name),
        day=day_view(row, standing[name]["model_precision"], is_use_known=standing[name]["used_j_per_day"] is not None),
        feasible=row.choice.feasible,
        smallest_budget=advice.smallest(row) if advice.is_too_small(row) and row.choice.code not in PREPARING else "",
        doubts=list(row.choice.doubts),
        left_out=session.scalar(select(func.max(DeviceSums.doubt)).where(DeviceSums.device == name)) or "",
        update_bytes=payload_bytes,
        update_fp32_bytes=fp32_bytes,
        spent_in_a_day_mj=spent_in_a_day_mj(session, name, now),
        training_budget_j_per_day=balance.training_limit_j(session, name),
        stated_training_j_per_day=round_cost.stated_training_j(row),
        trained_in_a_day_mj=spent_in_a_day_mj(session, name, now, balance.ROUND_PURPOSES),
        gain=gains.of_device(session, context, row),
        network_advice=network_advice.advise(session, context, [row]),
        turns=flipping.describe_job(session, context),
        model=model,
        accuracy=_accuracy_on(session, row, model),
        rung_accuracies=evaluation.of_rungs(session, context),
        not_fine_tuning=trainers.why_left_out(session, row, context.job.rung_name),
        receipts=[view(device_schemas.Receipt, update) for update in session.scalars(newest)],
        refusals={count.refusal: count.count for count in counts},
        quarantine=_quarantine(session, row),
        agent=device_agent_view(*rollout.statuses(session, [row], now)),
    )


def spent_in_a_day_mj(
    session: JobSession, device: str, now: float, purposes: Collection[str] = tuple(Purpose)
) -> float:
    """A device's energy in rounds that were opened within a day before `now`."""
    of_round = (Round.job == Energy.job) & (Round.number == Energy.round)
    spent = select(func.sum(Energy.energy_mj)).join(Round, of_round).where(Round.opened_at > now - DAY_S)
    return session.scalar(spent.where(Energy.device == device, Energy.purpose.in_(purposes))) or 0.0


def job_view(context: JobContext) -> fleet_schemas.JobView:
    network = context.job.strategy.pretrained_network
    with context.store.reading() as session:
        current = newest_round(session)
        return fleet_schemas.JobView(
            name=context.name,
            architecture=context.job.architecture,
            network=network.name if network else "",
            groups=list(context.job.groups),
            rounds_planned=context.job.last_round or 0,
            devices=session.scalar(select(func.count()).select_from(Device).where(Device.job == context.name)) or 0,
            round=current.number if current else 0,
            state=current.state if current else "",
            ending=current.ending if current else "",
            paused=session.get(Pause, ()) is not None,
        )


def problems_view(session: JobSession, fleet: FleetContext) -> fleet_schemas.ProblemsView:
    found = health.current(session, fleet)
    return fleet_schemas.ProblemsView(summary=health.verdict(found), problems=found)


def leaf_views(fleet: FleetContext) -> list[fleet_schemas.LeafView]:
    now = fleet.clock()
    return [
        fleet_schemas.LeafView(
            name=leaf.name,
            address=leaf.report.address,
            is_there=leaf.is_there,
            seen_at=now - leaf.seen_s,
            version=leaf.report.version,
            devices=leaf.report.members,
            online=leaf.report.online if leaf.is_there else 0,
            problems=len(leaf.report.problems),
        )
        for leaf in fleet.peers.all()
    ]


def classes_view(session: JobSession, context: JobContext) -> ClassesView:
    found = classes.standing(session, context)
    named = classes.known(session)
    listed = found if isinstance(found, ClassList) else named
    doubts = classes.doubts(session, context)
    if isinstance(found, str):
        questions = [found[:1].upper() + found[1:]] if found else []
    else:
        asked = {row.id: found.question(row) for some in devices.in_portions(session) for row in some}
        questions = [f"{name}: {question}" for name, question in asked.items() if question]
    titles = listed.classes if listed else {}
    pictures = _pictures(session, context) if context.job.strategy.classes_grow else None
    return ClassesView(
        names=list(titles.values()),
        confirmed=listed is not None and listed.confirmed,
        questions=questions,
        grows=pictures is not None,
        classes=[
            ClassView(position=at, name=name, pictures=None if pictures is None else pictures[at])
            for at, name in titles.items()
        ],
        doubts=[DoubtView(name=doubt.name, near=doubt.near, device=proposal.device) for proposal, doubt in doubts],
    )


def _pictures(session: JobSession, context: JobContext) -> Counter[int]:
    """Count the pictures per class in the feature sums that the classifier is solved from."""
    if context.job.helpers:
        return masked_solve.pictures(session)
    joined = classes.joined(session)
    counts = Counter[int]()
    if (newest := versions.newest(session)) is not None:
        stored = [row.labels for row in stored_sums.learned_labels(session, newest.backbone)]
        for labels in stored:
            for label, pictures in labels.items():
                counts[joined.get(int(label), int(label))] += pictures
    return counts


def live(session: JobSession, context: JobContext, names: Collection[str] | None = None) -> list[device_schemas.Live]:
    """Describe the job's members, or only those with these `names`."""
    mine = select(Device).where(Device.job == context.name, ~Device.revoked).order_by(Device.id)
    if names is not None:
        mine = mine.where(Device.id.in_(names))
    rows = session.scalars(mine.options(*map(defer, (Device.decision, Device.stamps, Device.public_key)))).all()
    excluded = eligibility.excluded_of_all_jobs(session, context.fleet, rows)
    standing = _standing(session, rows, context.fleet.clock())
    return [
        view(
            device_schemas.Live,
            row,
            **standing[row.id],
            lifecycle=row.report.lifecycle,
            is_saving_energy=row.report.is_saving_energy,
            task=row.report.task,
            progress=row.report.progress,
            not_asked=excluded.get(row.id),
            gain=gains.of_device(session, context, row) if at < MOST_GAINING_DEVICES else None,
            not_fine_tuning=trainers.why_left_out(session, row, context.job.rung_name),
        )
        for at, row in enumerate(rows)
    ]


def air_bytes(session: JobSession) -> tuple[int, int]:
    """Total bytes that devices report as sent and received since they started."""
    sent, received = session.execute(select(func.sum(columns.SENT_BYTES), func.sum(columns.RECEIVED_BYTES))).one()
    return sent or 0, received or 0


def is_paused(session: JobSession) -> bool:
    return bool(session.scalar(select(exists().select_from(Pause))))


def newest_version(session: JobSession) -> int:
    return session.scalar(select(func.max(Model.version)).where(Model.of_job(session), Model.released)) or 0


def _standing(session: JobSession, rows: Sequence[Device], now: float) -> dict[str, dict[str, Any]]:
    """The fields of `DeviceStatus`, by device."""
    before = session.job
    session.enter(None)
    updates = last_updates(session, [row.id for row in rows])
    files = select(Export.job, Model.rung, func.max(Export.version)).join(Model).where(Model.released)
    newest = {(job, rung): version for job, rung, version in session.execute(files.group_by(Export.job, Model.rung))}
    runs = deployed.precisions(session, rows)
    used_j = balance.used_per_day(session, rows, now)
    used = balance.shares_of(rows, used_j)
    session.enter(before)
    found = {}
    for row in rows:
        error, error_at = devices.last_error(row)
        version = newest.get((row.job, row.precision)) or newest.get((row.job, TOP_RUNG), 0)
        found[row.id] = {
            "offline_since": row.seen_at if row.status == Status.OFFLINE else 0.0,
            "sync_s": row.info_or_blank.sync_s,
            "back_at": liveness.back_at(row.status, row.seen_at, row.info_or_blank.sync_s, now),
            "last_update_at": updates.get(row.id, 0.0),
            "versions_behind": max(0, version - row.report.model_version),
            "model_precision": runs[row.id],
            "moving_to": "" if runs[row.id] in {"", row.precision} else row.precision,
            "error": error,
            "error_at": error_at,
            "budget_used": used.get(row.id),
            "planned_j_per_day": budgets.planned_j(row),
            "used_j_per_day": used_j.get(row.id),
            "day_limit_j": budgets.day_limit_j(row),
        }
    return found


def _device(fleet: FleetContext, row: Device, excluded: Exclusions) -> dict[str, Any]:
    """Return the fields of `DeviceView` that are not columns of the row."""
    report = row.report
    budget = budgets.budget_of(row)
    job = fleet.jobs[row.job].job
    return {
        "architecture": job.strategy.rung_architecture,
        "budget": str(budget),
        "above_idle_j_per_day": budgets.above_idle_j(row) if budget.includes_idle else None,
        "stated_j_per_day": row.info_or_blank.budget_j_per_day,
        "lifecycle": report.lifecycle,
        "progress": report.progress,
        "note": report.note,
        "samples": row.info_or_blank.samples,
        "trains": _trained_by(row, fleet.jobs[row.job]),
        "sent_bytes": report.sent_bytes,
        "received_bytes": report.received_bytes,
        "model_version": report.model_version,
        "not_asked": excluded.get(row.id),
    }


def _trained_by(row: Device, context: JobContext) -> str:
    own = kinds.of_job(context.job)
    if not own[0].keeps_sums:
        return devices.part(context.job, row)
    if not (tune.TUNE in own and context.job.training_share and row.has_info):
        return SUMS
    reasons = [team.why_unable(context.job, row, str(rung)) for rung in context.job.rungs]
    return f"{SUMS} ({reasons[-1]})" if all(reasons) else LAYERS


def _quarantine(session: JobSession, row: Device) -> device_schemas.Quarantine:
    return device_schemas.Quarantine(
        reason=row.quarantined,
        since=row.quarantined_at,
        until=row.quarantined_until,
        on_probation=row.on_probation,
        causes=quarantine.causes(session, row.id)[-RECEIPTS_SHOWN:],
    )
