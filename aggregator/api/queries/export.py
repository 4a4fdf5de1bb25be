"""Choose the rung for an export, and say what it still needs. The command, the API and the page share this."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from threading import Lock
from typing import Annotated, Final

from pydantic import Field
from sqlalchemy import select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.errors import CommandRefused, Fault
from bitfleet.aggregator.jobs.job import Job
from bitfleet.aggregator.model_states import RungActivity
from bitfleet.aggregator.models import evaluation, export_set, forgotten, quantizing, versions
from bitfleet.aggregator.models.export_order import BoardCost, Order, Reading
from bitfleet.aggregator.planner.inputs import TOP_RUNG
from bitfleet.aggregator.planner.judging import Freshness
from bitfleet.aggregator.planner.rungs import ranking
from bitfleet.aggregator.planner.waits import LEAF, Wait, Why, some_of
from bitfleet.aggregator.rounds import eligibility, schedulers
from bitfleet.aggregator.scheduler import ladder
from bitfleet.aggregator.scheduler.ladder import activity, fine_tuning, requests, status, wanted_sums
from bitfleet.aggregator.scheduler.tasks import failed_in_a_row, newest_round
from bitfleet.aggregator.scheduler.view import FleetView
from bitfleet.aggregator.storage import stored_devices, stored_sums
from bitfleet.aggregator.storage.blobs import BlobError
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Export, Model
from bitfleet.common.spelling import spell
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.classifier.metadata import PREFIX
from bitfleet.protocol.costs.boards import BOARDS, SHORT_NAMES, board_of
from bitfleet.protocol.costs.cost_model import Inference, predict_reading
from bitfleet.protocol.model.precision import FP32, Precision
from bitfleet.protocol.model.rungs import network_of, parse_rung
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.mending import mended

MOST_NAMED: Final = 100
"""Keeps the answer small in a large fleet."""
_SAMPLED_DEVICES: Final = 100
"""Enough for a median, and few enough to read for every poll."""
_AT_WORK: Final = frozenset({Why.SOLVING, Why.MEASURING, Why.RECONNECTING})
_HELD: Final = frozenset({Why.PAUSED, Why.ENDED, Why.DISK_FULL, Why.OFF_HOURS, Why.AFTER_FAILURE})


class ExportState(StrEnum):
    """How far a rung is from being exported. The API has the values: only add."""

    READY = "ready"
    NEEDS_REQUEST = "needs-request"
    WORKING = "working"
    BLOCKED = "blocked"


@dataclass(frozen=True, slots=True)
class ExportPlan:
    """The rung that an export takes. Until it is ready, the choice may change with the measured accuracy."""

    rung: str
    state: ExportState
    text: Annotated[str, Field(description="what is being done, or what the rung waits for")] = ""
    fraction: Annotated[float | None, Field(description="of the current step")] = None
    away: Annotated[tuple[str, ...], Field(description="up to 100 absent devices whose pictures it needs")] = ()
    version: int | None = None
    cost: BoardCost | None = None
    warnings: tuple[str, ...] = ()
    round: Annotated[int, Field(description="the newest; pass the first one back as `after`")] = 0
    name: Annotated[str, Field(description="for people: a rung always has its pixels, as in W8A8@224")] = ""


def export_plan(
    session: JobSession,
    job: Job,
    order: Order,
    context: JobContext | None = None,
    after: int | None = None,
    version: int | None = None,
) -> ExportPlan:
    """Plan an export. A stopped aggregator has no `context`. Raises CommandRefused if nothing fits the order.

    A version from `after` that round does not wait for further labels, since a busy fleet always has some.
    With a `version`, the plan is for exactly that one, and is ready.
    """
    last = newest_round(session)
    number = last.number if last else 0
    view = eligibility.fleet_view(session, context, number + 1) if context and version is None else None
    reading = _reading_on(session, job, order.board) if order.board else None
    if version is not None:
        chosen = _of_version(session, job, order, reading, version)
    elif job.solves:
        chosen = _of_ladder(session, job, order, reading, view, after)
    else:
        chosen = _of_trained(export_set.model_of(session, None), job, order, reading)
    cost = order.cost(chosen.rung, job.network, reading)
    warnings = (*chosen.warnings, *order.warnings(cost))
    return replace(chosen, name=job.rung_name(chosen.rung), cost=cost, warnings=warnings, round=number)


def with_card_facts(
    session: JobSession, row: Model, rung: str, model: bytes, context: JobContext | None = None
) -> bytes:
    """Append the metadata that a stored file lacks for its card."""
    present = onnx_file.metadata(model)
    facts = evaluation.card_facts(session, row, rung, context) | status.card_facts(session, row)
    return attach_metadata(model, {key: value for key, value in facts.items() if PREFIX + key not in present})


def _reading_on(session: JobSession, job: Job, board: str) -> Reading:
    """Predict the reading from the median device. Those of the same board are preferred."""
    sample = session.scalars(select(Device).where(devices.belongs(session)).order_by(Device.id).limit(_SAMPLED_DEVICES))
    infos = [device.info_or_blank for device in sample]

    def reading_at(rung: str) -> Inference | None:
        side = network_of(parse_rung(rung), job.network).input_shape[-2]
        reported = [(board_of(info.processor), mj) for info in infos if (mj := info.frame_mj_at(side))]
        alike = [(own, mj) for own, mj in reported if own == BOARDS[SHORT_NAMES[board][0]]]
        readings = [predict_reading(board, mj / own.core_w, own) for own, mj in alike or reported]
        readings.sort(key=lambda reading: reading.time_ms)
        return readings[len(readings) // 2] if readings else None

    return reading_at


def _of_version(session: JobSession, job: Job, order: Order, reading: Reading | None, version: int) -> ExportPlan:
    row = session.get(Model, version)
    if row is None or not row.released:
        raise CommandRefused(Fault.NOT_FOUND, f"model version {version} is not known")
    if why_not := export_set.why_not_exportable(session, row):
        raise CommandRefused(Fault.CONFLICT, why_not)
    if not row.backbone:
        return _of_trained(row, job, order, reading)
    listed = [*requests.all_rungs(session, job), *job.top_precisions]
    own = [row.rung, *[str(FP32)] * row.is_top]
    fitting = order.candidates(list(dict.fromkeys([*own, *listed])), job, reading)
    rung = next((name for name in own if name in fitting), None)
    if rung is None:
        is_for = f"model version {version} is one of {job.rung_name(row.rung)}"
        raise CommandRefused(Fault.NOT_FOUND, f"{is_for}: expected a version of {job.rung_name(fitting[0])}")
    return ExportPlan(rung, ExportState.READY, version=version)


def _of_trained(row: Model, job: Job, order: Order, reading: Reading | None) -> ExportPlan:
    """A job that trains from scratch has no ladder, so take the most bits that fit."""
    if not row.precisions:
        raise CommandRefused(Fault.CONFLICT, "there is no model yet: the first round makes one")
    trained = sorted(map(Precision.parse, row.precisions), key=lambda each: (-each.weight_bits, -each.activation_bits))
    return ExportPlan(
        order.select(list(map(str, trained)), job.network, reading)[0], ExportState.READY, version=row.version
    )


def _of_ladder(
    session: JobSession, job: Job, order: Order, reading: Reading | None, view: FleetView | None, after: int | None
) -> ExportPlan:
    """The highest rung that fits is made first. A lower one is taken if it has measured better."""
    listed = list(dict.fromkeys([*requests.all_rungs(session, job), *job.top_precisions]))
    fitting = order.candidates(listed, job, reading)
    released = versions.released(session)
    rows = released | {str(FP32): released[TOP_RUNG]}
    usable = [name for name in fitting if name in rows and _is_usable(session, rows[name])]
    first = fitting[0]
    if view is None:
        if not usable:
            return _stopped(session, job, first)
    elif doing := _awaited_work(view, first, rows.get(first), after):
        return _under_way(session, view.context, doing, [name for name in usable if name != first])
    found = _best(session, job, {name: rows[name] for name in usable}, view.context if view else None)
    if first in usable:
        return found
    warning = f"{job.rung_name(first)} fits too, but only a running fleet can make it"
    return replace(found, warnings=(*found.warnings, warning))


def _is_usable(session: JobSession, row: Model) -> bool:
    return can_export(session, row) and ladder.is_in_use(session, row)


def can_export(session: JobSession, row: Model) -> bool:
    return bool(row.held_out) and not ladder.is_withdrawn(session, row) and not forgotten.is_withheld(session, row)


def _awaited_work(view: FleetView, rung: str, row: Model | None, after: int | None) -> RungActivity | None:
    """Return what an export waits for. None if the rung is finished, or is usable and cannot get any further now."""
    name = row.rung if row else rung
    doing = next(each for each in activity.of_rungs(view.session, view.context, (name,)) if each.rung == name)
    if row is None or not _is_usable(view.session, row):
        return doing
    assessed = status.assess_progress(view, row)
    has_later_labels = after is not None and row.version > after and wanted_sums.can_ask(view, row)
    if assessed.is_finished or has_later_labels or doing.code in _HELD:
        return None
    if doing.code in {Why.UNUSED, *_AT_WORK}:
        return doing
    if not _can_advance(view, row, assessed):
        return None
    queued = Wait(Why.QUEUED, name).sentence(view.context.job.rung_name)
    return doing if doing.is_busy else replace(doing, text=queued, is_busy=True)


def _can_advance(view: FleetView, row: Model, assessed: Freshness) -> bool:
    """Labels arrive during fine-tuning, and flips between its rounds. Scores are not worth that wait."""
    session = view.session
    context = view.context
    is_failing = context.failure or failed_in_a_row(session) or not wanted_sums.has_files(session, context, row)
    if is_failing or not schedulers.of(context).plans_rungs:
        return False
    if wanted_sums.has_changed(session, context, row) or wanted_sums.can_ask(view, row):
        return True
    if training := fine_tuning.under_way(session):
        progress = fine_tuning.fleet_progress(session, context, training)
        return assessed.present.awaits_flips and bool(progress.working or progress.updates)
    return assessed.present.awaits_flips or assessed.present.awaits_scores


def _best(session: JobSession, job: Job, rows: Mapping[str, Model], context: JobContext | None) -> ExportPlan:
    statuses = status.of_rungs(session, job, (row.rung for row in rows.values()))
    accuracies = ranking.credited_accuracies(statuses)
    objections = {name: each.blocked_reason for name, each in statuses.items() if each.blocked_reason}
    assessed = {name: status.assess_version(session, row, context) for name, row in rows.items()}

    def merit(name: str) -> tuple[bool, bool, float]:
        return not assessed[name].is_stale, name not in objections, accuracies.get(rows[name].rung, 1)

    best = max(rows, key=merit)
    name = job.rung_name(best)
    warnings = []
    advice = "" if rows[best].trained else f". To fine-tune it: '{spell(f'model request {name} --train')}'"
    if best in objections:
        warnings.append(f"the fleet gives {name} to no device: {objections[best]}{advice}")
    elif best in statuses and statuses[best].lost_points:
        warnings.append(f"{name} is {statuses[best].lost_points} points below the best rung{advice}")
    warnings += assessed[best].describe(name)
    return ExportPlan(best, ExportState.READY, version=rows[best].version, warnings=tuple(warnings))


def _stopped(session: JobSession, job: Job, rung: str) -> ExportPlan:
    needed = _due(session, rung)
    what = "is out of date" if needed and rung in versions.released(session) else "has not been made yet"
    text = (
        f"{job.rung_name(rung)} {what}, and the aggregator is not running. Start it with '{spell('serve')}',"
        f" connect {some_of(needed) or 'devices with pictures'}, and export again."
    )
    return ExportPlan(rung, ExportState.BLOCKED, text, away=tuple(needed[:MOST_NAMED]))


def _under_way(session: JobSession, context: JobContext, doing: RungActivity, others: Sequence[str]) -> ExportPlan:
    rung = doing.rung
    if doing.code is Why.UNUSED:
        return ExportPlan(rung, ExportState.NEEDS_REQUEST, doing.text)
    offline = stored_devices.offline_names(session)
    away = [name for name in _due(session, rung) if name in offline]
    sentences = [doing.text]
    if away:
        sentences.append(f"Offline: {some_of(away)}.")
    if others and not doing.is_busy:
        sentences.append(f"The rung {context.job.rung_name(others[0])} fits too, and is ready.")
    state = ExportState.WORKING if doing.is_busy else ExportState.BLOCKED
    quantized, fraction = quantizing.under_way(context) or ("", None)
    return ExportPlan(
        rung, state, " ".join(sentences), fraction if quantized == rung else None, tuple(away[:MOST_NAMED])
    )


def _due(session: JobSession, rung: str) -> list[str]:
    """Name the devices and leaves whose sums a rung lacks. If it has all sums, name those that could measure it."""
    newest = versions.released(session) | {row.rung: row for row in versions.candidates(session) if row.backbone}
    if rung in newest and (outdated := status.assess_version(session, newest[rung]).present.outdated_senders):
        return list(outdated)
    learned = (row for row in stored_sums.usable_sums(session, versions.current(session).backbone) if not row.doubt)
    return sorted(row.device or f"{LEAF}{row.leaf}" for row in learned)


# --- the file ---


_BUILDING: Final = Lock()
"""Building a file takes several times its size in memory, so requests take turns."""


def rung_file(context: JobContext, rung: str, version: int | None) -> tuple[str, int, bytes]:
    """Return a rung's stored name, its version and its file. Without a `version`, that is the newest."""
    with context.store.reading() as session:
        # Without the context, a label that has just arrived does not hold up a download.
        found = export_plan(session, context.job, Order(rung), version=version)
        if found.version is None:
            raise CommandRefused(Fault.CONFLICT, f"{found.rung} is not ready: export it again")
        row = session.get_one(Model, found.version)
        file = session.get(Export, (found.version, found.rung))
    model = _read_or_build(context, row, found.rung, file)
    with context.store.reading() as session:
        return found.rung, row.version, with_card_facts(session, row, found.rung, model, context)


def _read_or_build(context: JobContext, row: Model, rung: str, file: Export | None) -> bytes:
    """A file at fp32 is large, and is stored only if devices may run it."""
    command = spell("export", "--round", str(row.version))
    advice = f"{rung} has no intact file of version {row.version}: run '{command}' on the aggregator's machine"
    try:
        if file is not None:
            return mended(context.fleet.blobs.get(file.digest))
        if rung == str(FP32):
            with _BUILDING:
                return export_set.file_of(
                    context.store, context.fleet.blobs, row, rung, context.fleet.topics.fleet, None
                )
    except BlobError as error:
        raise CommandRefused(Fault.CONFLICT, advice) from error
    except export_set.ExportSetError as error:
        raise CommandRefused(Fault.CONFLICT, str(error)) from error
    raise CommandRefused(Fault.CONFLICT, advice)
