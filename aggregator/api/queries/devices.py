"""Reads devices: filtered lists, the lines of the status, and one device with its day."""

from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any

from sqlalchemy import ColumnElement, func, or_, select
from sqlalchemy.orm import InstrumentedAttribute, defer

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.queries import ALL, Page, Window, page_of, view
from bitfleet.aggregator.api.queries.energy import spent_in_a_day_mj
from bitfleet.aggregator.api.queries.members import device_agent_view
from bitfleet.aggregator.api.queries.models import accuracies_for, accuracy_on, device_gain, model_on
from bitfleet.aggregator.api.queries.pins import device_pin
from bitfleet.aggregator.api.queries.rounds import update_bytes
from bitfleet.aggregator.api.views.devices import DeviceDetail, DeviceView, Live, Quarantine, Receipt
from bitfleet.aggregator.api.views.energy import DayView, PartView, RungDayView
from bitfleet.aggregator.context import FleetContext, JobContext
from bitfleet.aggregator.devices import liveness
from bitfleet.aggregator.health.problem import limit_remedy
from bitfleet.aggregator.health.reading import last_updates
from bitfleet.aggregator.members import rollout
from bitfleet.aggregator.models import deployed
from bitfleet.aggregator.models.deployed import MOST_GAINING_DEVICES
from bitfleet.aggregator.models.device_accuracy import own_test
from bitfleet.aggregator.models.evaluation import ClassNames
from bitfleet.aggregator.planner import budgets, round_cost, team
from bitfleet.aggregator.planner.budgets import used_day
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.records import Alternative
from bitfleet.aggregator.planner.rungs import advice, reasons
from bitfleet.aggregator.planner.rungs.reasons import PREPARING, Code
from bitfleet.aggregator.planner.selection import Exclusions
from bitfleet.aggregator.rounds import eligibility, kinds
from bitfleet.aggregator.rounds.kinds import tune
from bitfleet.aggregator.scheduler import balance, quarantine, trainers
from bitfleet.aggregator.scheduler.ladder import flipping, network_advice
from bitfleet.aggregator.storage import columns, entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, DeviceSums, Export, Model, RefusalCount, Update
from bitfleet.protocol.costs.day import NONE, PART_NAMES, Day
from bitfleet.protocol.errors import Unsupported
from bitfleet.protocol.model.rungs import RungNamer, parse_typed, stored_name
from bitfleet.protocol.wire.messages import Status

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


def device_ids(session: JobSession, only: DeviceFilter) -> Sequence[str]:
    return session.scalars(select(Device.id).where(*_conditions(only)).order_by(Device.id)).all()


def device_count(session: JobSession, only: DeviceFilter) -> int:
    return session.scalar(select(func.count()).select_from(Device).where(*_conditions(only))) or 0


def device_counts(session: JobSession) -> dict[str, int]:
    """Count the job's devices by state. The key "" counts all devices that are not revoked."""
    columns = (Device.revoked, Device.status, Device.precision, Device.quarantined)  # in index order, to avoid a sort
    kinds = session.execute(select(*columns, func.count()).where(Device.job == session.info["job"]).group_by(*columns))
    counts = Counter[str]()
    for revoked, status, _, quarantined, count in kinds:
        for state in ["revoked"] if revoked else ["", status, *(["quarantined"] if quarantined else [])]:
            counts[state] += count
    return dict(counts)


def group_names(session: JobSession) -> list[str]:
    return sorted(session.scalars(select(Device.group).where(Device.group != "", ~Device.revoked).distinct()))


def device_views(
    session: JobSession,
    fleet: FleetContext,
    window: Window = ALL,
    only: DeviceFilter = EVERY,
    *,
    by: Sequence[InstrumentedAttribute[Any]] = (),
    descending: bool = False,
) -> Page[DeviceView]:
    """Devices that match a filter, ordered by some columns and then by name."""
    page = page_of(session, Device, _conditions(only), [*by, Device.id], window, newest_first=descending)
    excluded = eligibility.excluded_of_all_jobs(session, fleet, page.rows)
    standing = _standing(session, page.rows, fleet.clock())
    return page.map(lambda row: view(DeviceView, row, **_device(session, fleet, row, excluded), **standing[row.id]))


def device_detail(session: JobSession, fleet: FleetContext, name: str) -> DeviceDetail | None:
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
    runs = standing[name]["model_precision"]
    model = model_on(session, context, row, runs)
    standing[name]["test"] = own_test(row, ClassNames(session).of)
    is_use_known = standing[name]["used_j_per_day"] is not None
    return view(
        DeviceDetail,
        row,
        **_device(session, fleet, row, excluded),
        **standing[name],
        public_key=row.public_key.hex(),
        reason_code=row.choice.code,
        notes=_notes(row, context.job.rung_name),
        day=_day_view(row, runs, now, is_use_known=is_use_known),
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
        gain=device_gain(session, context, row),
        network_advice=network_advice.advise(session, context, [row]),
        turns=flipping.describe_job(session, context),
        model=model,
        accuracy=accuracy_on(session, row, model),
        rung_accuracies=accuracies_for(session, context, row),
        not_fine_tuning=trainers.why_left_out(session, row, context.job.rung_name),
        receipts=[view(Receipt, update) for update in session.scalars(newest)],
        refusals={count.refusal: count.count for count in counts},
        quarantine=_quarantine(session, row),
        agent=device_agent_view(*rollout.statuses(session, [row], now)),
    )


def live_views(session: JobSession, context: JobContext, names: Collection[str] | None = None) -> list[Live]:
    """Describe the job's members, or only those with these `names`."""
    mine = select(Device).where(Device.job == context.name, ~Device.revoked).order_by(Device.id)
    if names is not None:
        mine = mine.where(Device.id.in_(names))
    rows = session.scalars(mine.options(*map(defer, (Device.decision, Device.stamps, Device.public_key)))).all()
    excluded = eligibility.excluded_of_all_jobs(session, context.fleet, rows)
    standing = _standing(session, rows, context.fleet.clock())
    return [
        view(
            Live,
            row,
            **standing[row.id],
            task=row.report.task,
            has_labels=bool(row.info_or_blank.samples),
            not_asked=excluded.get(row.id),
            gain=device_gain(session, context, row) if at < MOST_GAINING_DEVICES else None,
            not_fine_tuning=trainers.why_left_out(session, row, context.job.rung_name),
        )
        for at, row in enumerate(rows)
    ]


def air_bytes(session: JobSession) -> tuple[int, int]:
    """Total bytes that devices report as sent and received since they started."""
    sent, received = session.execute(select(func.sum(columns.SENT_BYTES), func.sum(columns.RECEIVED_BYTES))).one()
    return sent or 0, received or 0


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
            "lifecycle": row.report.lifecycle,
            "is_saving_energy": row.report.is_saving_energy,
            "progress": row.report.progress,
            "has_model": bool(row.model_digest or row.report.model_version),
            "budget": str(budgets.budget_of(row)),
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
            "pin": device_pin(session, row),
            "test": own_test(row),
            "confidence": row.report.day_confidence if row.report.day_answers >= 1 else None,
        }
    return found


def _device(session: JobSession, fleet: FleetContext, row: Device, excluded: Exclusions) -> dict[str, Any]:
    """Return the fields of `DeviceView` that are not columns of the row."""
    report = row.report
    budget = budgets.budget_of(row)
    job = fleet.jobs[row.job].job
    return {
        "forgotten": row.revoked and _is_forgotten(session, row),
        "architecture": job.strategy.rung_architecture,
        "above_idle_j_per_day": budgets.above_idle_j(row) if budget.includes_idle else None,
        "stated_j_per_day": row.info_or_blank.budget_j_per_day,
        "note": report.note,
        "samples": row.info_or_blank.samples,
        "trains": _trained_by(row, fleet.jobs[row.job]),
        "sent_bytes": report.sent_bytes,
        "received_bytes": report.received_bytes,
        "model_version": report.model_version,
        "not_asked": excluded.get(row.id),
    }


def _is_forgotten(session: JobSession, row: Device) -> bool:
    """An earlier board of the same name may have been forgotten."""
    forgotten_at = entries.DEVICE_FORGOTTEN_AT.look_up(session, row.id)
    return forgotten_at is not None and forgotten_at >= row.joined_at


def _notes(row: Device, named: RungNamer) -> list[str]:
    """Advise on a fixed rung or a pin as the list of problems does."""
    notes = advice.clauses(row, named)
    fixed = row.choice.alternative(row.precision)
    if fixed and row.choice.code == Code.FIXED_EXCEEDS:
        notes.append(limit_remedy(fixed.exceeds, with_fixed_rung=row.id))
    if fixed and row.choice.code == Code.PINNED_EXCEEDS:
        notes.append(limit_remedy(fixed.exceeds, is_pinned=True))
    return notes


def _trained_by(row: Device, context: JobContext) -> str:
    own = kinds.of_job(context.job)
    if not own[0].keeps_sums:
        return devices.part(context.job, row)
    if not (tune.TUNE in own and context.job.training_share and row.has_info):
        return SUMS
    reasons = [team.why_unable(context.job, row, str(rung)) for rung in context.job.rungs]
    return f"{SUMS} ({reasons[-1]})" if all(reasons) else LAYERS


def _quarantine(session: JobSession, row: Device) -> Quarantine:
    return Quarantine(
        reason=row.quarantined,
        since=row.quarantined_at,
        until=row.quarantined_until,
        on_probation=row.on_probation,
        causes=quarantine.causes(session, row.id)[-RECEIPTS_SHOWN:],
    )


# --- a device's day ---


def _day_view(device: Device, runs: str, now: float, *, is_use_known: bool) -> DayView | None:
    """Describe the day at the chosen precision, if there is one. The device still `runs` another while it moves."""
    planned = budgets.planned_day(device)
    if planned is None or device.revoked:
        return None
    running = device.choice.alternative(runs) or device.choice.alternative(device.precision) or Alternative()
    used = used_day(device, running.energy_mj) if is_use_known else None
    used_s = device.report.recent_spending.seconds if used else 0.0
    return DayView(
        parts=list(_parts(planned, used)),
        planned_j=planned.total_j,
        used_j=used.total_j if used else None,
        limit_j=budgets.day_limit_j(device),
        pictures=round(planned.pictures),
        used_s=used_s,
        basis=reasons.basis(planned, used, balance.used_period(device, now)),
        in_wh=budgets.budget_of(device).includes_idle,
        rungs=sorted(_rungs(device, planned, runs), key=lambda each: -each.planned_j),
    )


def _parts(planned: Day, used: Day | None) -> Iterator[PartView]:
    for name, part in planned.parts.items():
        spent = used.parts[name] if used else NONE
        if part.joules or spent.joules:
            yield PartView(
                name=name,
                title=PART_NAMES[name],
                planned_j=part.joules,
                source=part.source,
                used_j=spent.joules if used else None,
                used_source=spent.source,
            )


def _rungs(device: Device, planned: Day, runs: str) -> Iterator[RungDayView]:
    choice = device.choice
    awaited = choice.why.get("rung") if choice.code in PREPARING and choice.wants else ""
    for need in choice.alternatives:
        name = need.precision
        is_chosen = name == device.precision
        day = planned if is_chosen else budgets.day_at(device, need)
        state = reasons.rung_state(
            () if is_chosen and choice.feasible else need.exceeds,
            runs=name == runs,
            is_next=is_chosen and name != runs,
            is_awaited=name == awaited and need.is_pending,
            is_fixed=name == device.fixed_rung,
            is_withheld=bool(need.objection) and not need.is_pending,
            is_offline=device.status == Status.OFFLINE,
        )
        yield RungDayView(
            precision=name, planned_j=day.total_j, source=day.network.source, exceeds=list(need.exceeds), state=state
        )
