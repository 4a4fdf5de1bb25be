"""Rounds, updates and energy in the API: response models, queries and routes."""

from collections import Counter
from collections.abc import Mapping, Sequence
from http import HTTPStatus
from math import fsum
from typing import Annotated, Any

from fastapi import Query
from pydantic import BaseModel, Field
from sqlalchemy import func, select

from bitfleet.aggregator import rounds as rounds_of_jobs
from bitfleet.aggregator.api import fleet_commands
from bitfleet.aggregator.api.auth import ApiDep, JobApiDep
from bitfleet.aggregator.api.paging import ALL, PAGED, NewestFirst, Page, PagerDep, Window, page_of, view
from bitfleet.aggregator.api.round_figures import result_of
from bitfleet.aggregator.api.round_results import RoundResult
from bitfleet.aggregator.api.routing import (
    MISSING,
    Number,
    OfDevice,
    OfRound,
    found,
    reading_router,
    require_device,
    writing_router,
)
from bitfleet.aggregator.api.rung_spelling import rung_namer_at
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.model_states import TrainingView
from bitfleet.aggregator.rounds import ACCEPTING
from bitfleet.aggregator.rounds.moves import summary
from bitfleet.aggregator.scheduler.ladder.training_history import recent
from bitfleet.aggregator.scheduler.tasks import terms_of
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Energy, LeafSum, PrunedUpdates, Round, Task, Update

reading = reading_router()
writing = writing_router()


class TaskView(BaseModel):
    """One offer to one device."""

    id: str
    device: str
    round: int
    state: str
    precision: str
    recipe: str
    note: str
    refusal: str = Field(default="", description="stable code of a rejected update")
    received_at: float | None = Field(default=None, description="when its update arrived; null if none did")
    payload_bytes: int = 0
    train_s: float = 0.0
    doubt: str = Field(default="", description="why its update is an outlier; empty if it is not")


class RoundView(BaseModel):
    """One round in a list."""

    number: int
    state: str
    base_version: int
    opened_at: float
    deadline_at: float
    closed_at: float | None
    note: str
    summary: str = Field(default="", description="what it is doing, or what it did")
    kind: str = Field(default="", description="train, calibrate, vote, solve, score, tune, make or restore")
    rung: str = Field(default="", description="the rung that it worked on; empty without a ladder")
    ending: str = Field(default="", description="why it made no version, such as failed or paused; empty otherwise")
    tasks: dict[str, int] = Field(description="how many offers are in each state")
    update_bytes: int
    update_fp32_bytes: int
    result: RoundResult | None = Field(default=None, description="loss, accuracy, bits, bytes and energy, on request")


class LeafPart(BaseModel):
    """What a leaf aggregator did in a round of its root."""

    leaf: str
    devices: int = Field(description="number available when the round started")
    state: str = Field(description="accepted, refused, offered while the round waits for it, or missed")
    note: str = Field(description="why it was rejected, or another remark")
    updates: int
    samples: int = Field(description="pictures behind the updates")
    received_at: float | None


class RoundDetail(RoundView):
    """One round with its offers."""

    offers: list[TaskView]
    late: list[TaskView] = Field(description="offers of earlier rounds whose updates went into this one's model")
    leaves: list[LeafPart] = Field(default=[], description="of a root: the part of each leaf aggregator")
    rates: str = Field(description="the reason for its compression, if that is chosen per round")


class RoundAnswer(BaseModel):
    """The round that a command affected."""

    round: int
    aborted: int = Field(default=0, description="the running round that was aborted for this one; 0 for none")
    next_round_at: float = Field(default=0.0, description="when the pause after it ends; 0 for none")


class EnergyEntry(BaseModel):
    """What a round cost one device for one purpose."""

    round: int = Field(description="0 for the total of all rounds that were deleted")
    device: str
    purpose: str = Field(description="up, down, training, inference or idle")
    source: str = Field(description="measured or modelled")
    energy_mj: float


class EnergyTotal(BaseModel):
    """Entries of one purpose and source, added up."""

    purpose: str
    source: str
    energy_mj: float


class EnergyView(BaseModel):
    """The ledger, or a part of it."""

    entries: list[EnergyEntry]
    totals: list[EnergyTotal]
    total_mj: float = Field(description="of all entries, measured and modelled")


class UpdateView(BaseModel):
    """An accepted or rejected update."""

    task: str
    round: int
    device: str
    accepted: bool
    refusal: str
    reason: str
    digest: str
    payload_bytes: int
    fp32_bytes: int
    samples: int
    loss: float
    accuracy: float
    train_s: float
    energy_mj: float
    energy_source: str
    received_at: float
    norm: float = Field(description="Euclidean norm of its deltas; 0 if it was rejected before that was computed")
    doubt: str = Field(description="why the merge found it to be an outlier; empty otherwise")
    merged: int | None = Field(description="the round that merged it; null if none has")


def round_views(session: JobSession, window: Window, *, newest_first: bool, job: Job | None = None) -> Page[RoundView]:
    rows = page_of(session, Round, [], [Round.number], window, newest_first=newest_first)
    totals = _totals(session, {row.number: _leaf_parts(session, row) for row in rows.rows})
    return rows.map(
        lambda row: view(
            RoundView, row, rung=terms_of(row).rung, summary=_named_summary(session, job, row), **totals[row.number]
        )
    )


def _named_summary(session: JobSession, job: Job | None, row: Round) -> str:
    return summary(row, rung_namer_at(session, job, row.number))


def round_detail(session: JobSession, number: int, job: Job | None = None) -> RoundDetail | None:
    row = session.get(Round, number)
    if row is None:
        return None
    tasks = session.scalars(select(Task).where(Task.round == number).order_by(Task.device))
    judged = {update.task: update for update in session.scalars(select(Update).where(Update.round == number))}
    offers = [_task(task, judged.get(task.id)) for task in tasks]
    stale = (
        select(Task, Update).join(Update, Update.task == Task.id).where(Update.merged == number, Task.round < number)
    )
    late = [_task(task, update) for task, update in session.execute(stale.order_by(Task.round, Task.device))]
    parts = _leaf_parts(session, row)
    return view(
        RoundDetail,
        row,
        **_totals(session, {number: parts})[number],
        rung=terms_of(row).rung,
        summary=_named_summary(session, job, row),
        offers=offers,
        late=late,
        rates=row.coding.get("reason", ""),
        leaves=parts,
    )


def _leaf_parts(session: JobSession, row: Round) -> list[LeafPart]:
    """Return each leaf aggregator's contribution to a round."""
    asked = terms_of(row).leaves
    if not asked:
        return []
    received = {each.leaf: each for each in session.scalars(select(LeafSum).where(LeafSum.round == row.number))}
    return [_leaf_part(row, name, asked.get(name, 0), received.get(name)) for name in sorted({*asked, *received})]


def _leaf_part(row: Round, leaf: str, devices: int, received: LeafSum | None) -> LeafPart:
    if received is None:
        state = "offered" if row.state in ACCEPTING else "missed"
        note = ""
    elif received.refusal:
        state = "refused"
        note = received.refusal
    else:
        late = received.merged if received.merged != row.number else None
        state = "accepted"
        note = f"arrived late and counts in round {late}" if late else ""
    return LeafPart(
        leaf=leaf,
        devices=devices,
        state=state,
        note=note,
        updates=received.updates if received else 0,
        samples=received.samples if received else 0,
        received_at=received.received_at if received else None,
    )


def _totals(session: JobSession, parts: Mapping[int, Sequence[LeafPart]]) -> dict[int, dict[str, Any]]:
    """For each round in `parts`, count its offers by state and add up the bytes of its updates."""
    tasks = {number: Counter[str]() for number in parts}
    counts = select(Task.round, Task.state, func.count()).where(Task.round.in_(parts))
    for number, state, count in session.execute(counts.group_by(Task.round, Task.state)):
        tasks[number][state.value] = count
    for number, leaves in parts.items():
        for part in leaves:
            tasks[number][part.state] += part.updates if part.received_at else part.devices
    totals = {number: {"tasks": dict(tasks[number]), "update_bytes": 0, "update_fp32_bytes": 0} for number in parts}
    sizes = select(Update.round, func.sum(Update.payload_bytes), func.sum(Update.fp32_bytes)).group_by(Update.round)
    for number, payload_bytes, fp32_bytes in session.execute(sizes.where(Update.round.in_(parts), Update.accepted)):
        totals[number] |= {"update_bytes": payload_bytes, "update_fp32_bytes": fp32_bytes}
    return totals


def _task(row: Task, update: Update | None) -> TaskView:
    judged = ("refusal", "received_at", "payload_bytes", "train_s", "doubt") if update else ()
    return view(TaskView, row, **{name: getattr(update, name) for name in judged})


def _only(table: type[Energy | Update], number: int | None, device: str | None) -> list[Any]:
    return [*([table.round == number] if number is not None else []), *([table.device == device] if device else [])]


def energy_view(
    session: JobSession, number: int | None, device: str | None, window: Window = ALL, *, sums: bool = True
) -> tuple[EnergyView, Page[EnergyEntry]]:
    """Return a page of the energy ledger, optionally for one round or device, with totals over all pages."""
    conditions = _only(Energy, number, device)
    key = [Energy.round, Energy.device, Energy.purpose, Energy.source]
    page = page_of(session, Energy, conditions, key, window)
    entries = page.map(lambda row: view(EnergyEntry, row))
    totals = energy_totals(session, *conditions) if sums else []
    whole_mj = fsum(total.energy_mj for total in totals)
    return EnergyView(entries=entries.rows, totals=totals, total_mj=whole_mj), entries


def energy_totals(session: JobSession, *conditions: Any) -> list[EnergyTotal]:
    kinds = (Energy.purpose, Energy.source)
    sums = select(*kinds, func.sum(Energy.energy_mj).label("energy_mj"))
    rows = session.execute(sums.where(*conditions).group_by(*kinds).order_by(*kinds))
    return [view(EnergyTotal, row) for row in rows]


def update_bytes(session: JobSession, device: str | None = None) -> tuple[int, int]:
    """Return the size of all accepted updates, or of one device's, as sent and as 32-bit floats."""
    sums = select(func.sum(Update.payload_bytes), func.sum(Update.fp32_bytes)).where(Update.accepted)
    payload_bytes, fp32_bytes = session.execute(sums.where(*_only(Update, None, device))).one()
    earlier_bytes, earlier_fp32_bytes = pruned_update_bytes(session, device)
    return earlier_bytes + (payload_bytes or 0), earlier_fp32_bytes + (fp32_bytes or 0)


def pruned_update_bytes(session: JobSession, device: str | None = None) -> tuple[int, int]:
    """Return the part of `update_bytes` whose rounds were deleted."""
    sums = select(func.sum(PrunedUpdates.payload_bytes), func.sum(PrunedUpdates.fp32_bytes))
    sums = sums.where(PrunedUpdates.refusal == "")
    payload_bytes, fp32_bytes = session.execute(sums.where(PrunedUpdates.device == device) if device else sums).one()
    return payload_bytes or 0, fp32_bytes or 0


def update_counts(session: JobSession) -> Counter[str]:
    """Count all updates by their rejection code, or as `accepted`."""
    kept = select(Update.refusal, func.count()).group_by(Update.refusal)
    pruned = select(PrunedUpdates.refusal, func.sum(PrunedUpdates.count)).group_by(PrunedUpdates.refusal)
    found = Counter[str]()
    for refusal, count in (*session.execute(kept), *session.execute(pruned)):
        found[refusal or "accepted"] += int(count)
    return found


def update_views(
    session: JobSession,
    number: int | None = None,
    device: str | None = None,
    window: Window = ALL,
    *,
    newest_first: bool = False,
) -> Page[UpdateView]:
    """List updates by arrival time, optionally for one round or device."""
    key = [Update.received_at, Update.task]
    rows = page_of(session, Update, _only(Update, number, device), key, window, newest_first=newest_first)
    return rows.map(lambda row: view(UpdateView, row))


@reading.get("/rounds", responses=PAGED | MISSING)
def rounds(
    api: JobApiDep,
    pager: PagerDep,
    *,
    newest_first: NewestFirst = False,
    results: Annotated[bool, Query(description="whether to add each round's result, which takes longer")] = False,
) -> list[RoundView]:
    """Rounds, in pages."""
    with api.context.store.reading() as session:
        page = round_views(session, pager.window, newest_first=newest_first, job=api.context.job)
        if results:
            for each in page.rows:
                each.result = result_of(session, api.context, session.get_one(Round, each.number))
        return pager.show(page)


@reading.get("/rounds/{number}", responses=MISSING)
def one_round(api: JobApiDep, number: Number) -> RoundDetail:
    """One round with its offers."""
    with api.context.store.reading() as session:
        return found(round_detail(session, number, api.context.job), f"round {number}")


@reading.get("/trainings", name="trainings", responses=MISSING)
def recent_trainings(api: JobApiDep) -> list[TrainingView]:
    """The last ten fine-tuning runs, newest first: loss by round, accuracy before and after, time, energy and bytes."""
    with api.context.store.reading() as session:
        return recent(session, api.context)


@reading.get("/updates", responses=PAGED | MISSING)
def updates(
    api: JobApiDep,
    pager: PagerDep,
    number: OfRound = None,
    device: OfDevice = None,
    *,
    newest_first: NewestFirst = False,
) -> list[UpdateView]:
    """List accepted and rejected updates in pages, optionally for one round or device."""
    with api.context.store.reading() as session:
        return pager.show(update_views(session, number, device, pager.window, newest_first=newest_first))


@reading.get("/updates/{task}", responses=MISSING)
def update(api: ApiDep, task: str) -> UpdateView:
    """Get an update by its task id."""
    with api.fleet.store.reading() as session:
        return view(UpdateView, found(session.get(Update, task), f"update {task!r}"))


@reading.get("/energy", responses=PAGED | MISSING)
def energy(
    api: JobApiDep,
    pager: PagerDep,
    number: OfRound = None,
    device: OfDevice = None,
    *,
    sums: Annotated[bool, Query(description="whether to add up all pages, which reads every entry")] = True,
) -> EnergyView:
    """List energy entries in pages, optionally for one round or device, with totals over all pages."""
    with api.context.store.reading() as session:
        require_device(session, device)
        view, page = energy_view(session, number, device, pager.window, sums=sums)
    pager.show(page)
    return view


@writing.post("/rounds/abort", responses=MISSING, response_model_exclude_defaults=True)
def abort(api: JobApiDep) -> RoundAnswer:
    """Abort the current round. The next one begins after a pause, or when rounds are resumed."""
    number = api.job_command(fleet_commands.abort_round)
    with api.context.store.reading() as session:
        next_round_at = rounds_of_jobs.resting_until(api.context, session.get(Round, number))
    return RoundAnswer(round=number, next_round_at=next_round_at)


@writing.post("/rounds/pause", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def pause(api: JobApiDep) -> None:
    """Pause rounds after the current one."""
    api.job_command(fleet_commands.pause)


@writing.post("/rounds/resume", status_code=HTTPStatus.NO_CONTENT, responses=MISSING)
def resume(api: JobApiDep) -> None:
    """Resume rounds, skipping any wait after a failed or aborted round."""
    api.job_command(fleet_commands.resume)
