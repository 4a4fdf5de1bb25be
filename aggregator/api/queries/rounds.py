"""Reads rounds, their offers and updates, and what each has achieved and cost."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any, Final

from sqlalchemy import exists, func, select

from bitfleet.aggregator.api.queries import ALL, Page, Window, page_of, rung_namer_at, view
from bitfleet.aggregator.api.queries.energy import of_round_and_device
from bitfleet.aggregator.api.round_results import RoundResult, bits_per_value
from bitfleet.aggregator.api.views.rounds import LeafPart, RoundDetail, RoundView, TaskView, UpdateView
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.rounds import ACCEPTING, kinds
from bitfleet.aggregator.rounds.kinds.train import Train
from bitfleet.aggregator.rounds.moves import summary
from bitfleet.aggregator.scheduler.tasks import mean_loss, offer_of, tasks_of, terms_of
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    Energy,
    Export,
    LeafSum,
    Model,
    Pause,
    PrunedUpdates,
    Round,
    RoundCode,
    Task,
    Update,
)
from bitfleet.protocol import networks
from bitfleet.protocol.wire.messages import EnergySource, Purpose

_TRAINING: Final = frozenset({RoundCode.TRAIN, RoundCode.TUNE, RoundCode.VOTE})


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


def is_paused(session: JobSession) -> bool:
    return bool(session.scalar(select(exists().select_from(Pause))))


# --- updates ---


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
    rows = page_of(session, Update, of_round_and_device(Update, number, device), key, window, newest_first=newest_first)
    return rows.map(lambda row: view(UpdateView, row))


def update_bytes(session: JobSession, device: str | None = None) -> tuple[int, int]:
    """Return the size of all accepted updates, or of one device's, as sent and as 32-bit floats."""
    sums = select(func.sum(Update.payload_bytes), func.sum(Update.fp32_bytes)).where(Update.accepted)
    payload_bytes, fp32_bytes = session.execute(sums.where(*of_round_and_device(Update, None, device))).one()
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


# --- results ---


def result_of(session: JobSession, context: JobContext, row: Round) -> RoundResult:
    sent = select(func.count(), func.sum(Update.payload_bytes)).where(Update.round == row.number, Update.accepted)
    devices, up_bytes = session.execute(sent).one()
    up_bytes = int(up_bytes or 0)
    down_bytes = _down_bytes(session, context, row)
    values = _trained_values(context, row, devices)
    loss = mean_loss(session, row.number) if row.kind in _TRAINING else 0.0
    rung, accuracy, basis = _accuracy(session, context, row)
    ledger = session.scalars(select(Energy).where(Energy.round == row.number).order_by(Energy.device)).all()
    radio = [each.energy_mj for each in ledger if each.purpose in {Purpose.UP, Purpose.DOWN}]
    computing = [each for each in ledger if each.purpose == Purpose.TRAINING]
    is_measured = all(each.source == EnergySource.MEASURED for each in computing)
    source = EnergySource.MEASURED if is_measured else EnergySource.MODELLED
    return RoundResult(
        system=context.name,
        seed=context.job.seed,
        round=row.number,
        kind=str(row.kind),
        rung=rung,
        devices=devices,
        loss=loss or None,
        accuracy=accuracy,
        accuracy_basis=basis,
        bits_up=bits_per_value(up_bytes, values),
        bits_down=bits_per_value(down_bytes, values),
        up_bytes=up_bytes,
        down_bytes=down_bytes,
        modelled_radio_mj=sum(radio) if radio else None,
        compute_mj=sum(each.energy_mj for each in computing) if computing else None,
        compute_source=source.value if computing else "",
    )


def _trained_values(context: JobContext, row: Round, devices: int) -> int:
    """Count the parameters of all devices of a round. 0 if it does not train."""
    if row.kind not in _TRAINING:
        return 0
    return devices * networks.parse(terms_of(row).update_architecture or context.job.architecture).parameters


def _down_bytes(session: JobSession, context: JobContext, row: Round) -> int | None:
    """Devices' downloads are only recorded for fine-tuning. From scratch, count the base models that were offered."""
    if logged := history.read_totals(session, context.name, [row.number]):
        return logged[row.number].received_bytes
    if not isinstance(kinds.of_round(row), Train):
        return None
    return sum(offer_of(task).newest.payload_bytes for task in tasks_of(session, row.number))


def _accuracy(session: JobSession, context: JobContext, row: Round) -> tuple[str, float | None, str]:
    """Return the rung of the version that a round has released, its accuracy, and the basis of that."""
    rung = terms_of(row).rung
    version = session.get(Model, row.number)
    if version is None or not version.released:
        return rung, None, ""
    if found := evaluation.accuracy_of(session, context, version):
        return version.rung, found.value, found.basis.value
    for precision in map(str, context.job.precisions):
        file = session.get(Export, (row.number, precision))
        if file and file.accuracy is not None:
            return precision, file.accuracy, Basis.TEST.value
    return rung, None, ""
