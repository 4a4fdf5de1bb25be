"""Reads rounds, their offers and updates, and what each has achieved and cost."""

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping, Sequence
from functools import partial
from itertools import accumulate
from operator import itemgetter
from typing import Any, Final

from sqlalchemy import exists, func, select

from bitfleet.aggregator.api.queries import ALL, Page, Window, page_of, rung_namer_at, view
from bitfleet.aggregator.api.queries.energy import of_round_and_device
from bitfleet.aggregator.api.queries.models import LISTED, weight_bits
from bitfleet.aggregator.api.round_results import RoundResult, bits_per_value
from bitfleet.aggregator.api.views.fleet import RoundControls
from bitfleet.aggregator.api.views.models import LearningPoint
from bitfleet.aggregator.api.views.rounds import LeafPart, RoundDetail, RoundView, TaskView, UpdateView
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.models import evaluation
from bitfleet.aggregator.planner.accuracy import Basis
from bitfleet.aggregator.planner.waits import Ending
from bitfleet.aggregator.rounds import ACCEPTING, MOVES, kinds, resting_until
from bitfleet.aggregator.rounds.kinds.train import Train
from bitfleet.aggregator.rounds.moves import summary
from bitfleet.aggregator.scheduler.ladder import fine_tuning
from bitfleet.aggregator.scheduler.tasks import mean_loss, newest_round, offer_of, tasks_of, terms_of
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import (
    FINISHED,
    Energy,
    Export,
    LeafSum,
    Model,
    Pause,
    PrunedUpdates,
    Round,
    RoundCode,
    RoundState,
    Task,
    Update,
)
from bitfleet.protocol import networks
from bitfleet.protocol.model.rungs import RungNamer
from bitfleet.protocol.wire.messages import EnergySource, Purpose

_TRAINING: Final = frozenset({RoundCode.TRAIN, RoundCode.TUNE, RoundCode.VOTE})


def round_views(session: JobSession, window: Window, *, newest_first: bool, job: Job | None = None) -> Page[RoundView]:
    rows = page_of(session, Round, [], [Round.number], window, newest_first=newest_first)
    totals = _totals(session, {row.number: _leaf_parts(session, row) for row in rows.rows})
    return rows.map(lambda row: view(RoundView, row, **_described(session, job, row), **totals[row.number]))


def _described(session: JobSession, job: Job | None, row: Round) -> dict[str, Any]:
    return {
        "rung": terms_of(row).rung,
        "summary": summary(row, rung_namer_at(session, job, row.number)),
        "is_carried_over": row.ending == Ending.PAUSED and row.number not in session.once(_waiting_rounds),
    }


def _waiting_rounds(session: JobSession) -> set[int]:
    """Return the rounds whose work no later one has taken over, or given up."""
    newest = newest_round(session)
    rows = [fine_tuning.under_way(session), newest if newest and newest.kind != RoundCode.TUNE else None]
    return {row.number for row in rows if row}


def round_controls(session: JobSession, context: JobContext) -> RoundControls:
    paused = is_paused(session)
    newest = newest_round(session)
    training = fine_tuning.under_way(session)
    is_held = bool(fine_tuning.held_s(context, fine_tuning.newest_tuning(session)))
    trains_in_background = training is not None and training.state in FINISHED and not is_held
    return RoundControls(
        can_pause=not paused,
        can_resume=paused or is_held or bool(resting_until(context, newest)),
        can_abort=trains_in_background or (newest is not None and RoundState.ABORTED in MOVES[newest.state]),
    )


def round_detail(session: JobSession, number: int, job: Job | None = None) -> RoundDetail | None:
    row = session.get(Round, number)
    if row is None:
        return None
    tasks = session.scalars(select(Task).where(Task.round == number).order_by(Task.device))
    judged = {update.task: update for update in session.scalars(select(Update).where(Update.round == number))}
    task_view = partial(_task, terms_of(row).rungs or [terms_of(row).rung], rung_namer_at(session, job, number))
    offers = [task_view(task, judged.get(task.id)) for task in tasks]
    stale = (
        select(Task, Update).join(Update, Update.task == Task.id).where(Update.merged == number, Task.round < number)
    )
    late = [task_view(task, update) for task, update in session.execute(stale.order_by(Task.round, Task.device))]
    parts = _leaf_parts(session, row)
    return view(
        RoundDetail,
        row,
        **_totals(session, {number: parts})[number],
        **_described(session, job, row),
        has_base_files=session.scalar(select(Model.version).where(Model.version == row.base_version, *LISTED))
        is not None,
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


def _task(rungs: Sequence[str], named: RungNamer, row: Task, update: Update | None) -> TaskView:
    """An offer names only precisions. Their pixels are those of the round's `rungs`."""
    precisions = row.precision.split("+")
    own_rungs = [rung for rung in rungs if rung and rung.partition("@")[0] in precisions]
    judged = ("refusal", "received_at", "payload_bytes", "train_s", "doubt") if update else ()
    works_on = " and ".join(map(named, own_rungs or precisions))
    return view(TaskView, row, works_on=works_on, **{name: getattr(update, name) for name in judged})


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


def learning_points(session: JobSession) -> list[LearningPoint]:
    """List evaluated exports by version, with the fleet's total traffic and energy up to each."""
    sent = _until(session, Update.round, func.sum(Update.payload_bytes), Update.accepted)
    fp32 = _until(session, Update.round, func.sum(Update.fp32_bytes), Update.accepted)
    earlier_bytes, earlier_fp32_bytes = pruned_update_bytes(session)
    spent = _until(session, Energy.round, func.sum(Energy.energy_mj))
    rows = select(Export, Model.made_at).join(Model, Model.version == Export.version)
    order = rows.where(Export.accuracy.is_not(None)).order_by(Export.version, Export.precision)
    return [
        LearningPoint(
            version=export.version,
            made_at=made_at,
            precision=export.precision,
            weight_bits=weight_bits(export.precision),
            accuracy=export.accuracy or 0.0,
            model_bytes=export.model_bytes,
            update_bytes=earlier_bytes + _at(sent, export.version),
            update_fp32_bytes=earlier_fp32_bytes + _at(fp32, export.version),
            energy_mj=_at(spent, export.version),
        )
        for export, made_at in session.execute(order)
    ]


def _until(session: JobSession, by: Any, sum_: Any, *conditions: Any) -> list[tuple[int, Any]]:
    """Running totals by round."""
    rows = session.execute(select(by, sum_).where(*conditions).group_by(by).order_by(by)).all()
    return list(zip([number for number, _ in rows], accumulate(part or 0 for _, part in rows), strict=True))


def _at(sums: list[tuple[int, Any]], number: int) -> Any:
    """The total up to and including a round."""
    place = bisect_right(sums, number, key=itemgetter(0))
    return sums[place - 1][1] if place else 0
