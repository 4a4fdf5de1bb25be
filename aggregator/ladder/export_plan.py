"""Choose the rung for an export, and say what it still needs. The command, the API and the page share this."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import Annotated, Final

from pydantic import Field

from aggregator import ladder
from aggregator.context import JobContext
from aggregator.errors import CommandRefused, Fault
from aggregator.ladder import activity, status
from aggregator.models import card_facts, handout, quantizing, versions
from aggregator.models.export_order import BoardCost, Order
from aggregator.policy.coverage import covers
from aggregator.policy.reasons import LEAF, Why, some_of
from aggregator.settings.job import Job
from aggregator.storage.job_state import stored_devices, stored_sums
from aggregator.storage.store import JobSession
from aggregator.storage.tables import TOP_RUNG, Model
from export.writer import PREFIX, attach_metadata
from protocol.cli.spelling import spell
from protocol.model.precision import Precision
from protocol.operators import onnx_file

MOST_NAMED: Final = 100
"""Keeps the answer small in a large fleet."""
_CAN_CATCH_UP: Final = frozenset({Why.UNUSED, Why.QUEUED, Why.SOLVING})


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


def plan(session: JobSession, job: Job, order: Order, context: JobContext | None = None) -> ExportPlan:
    """Plan an export. A stopped aggregator has no `context`. Raises CommandRefused if nothing fits the order."""
    found = _of_ladder(session, job, order, context) if job.solves else _of_trained(session, job, order)
    return replace(found, cost=order.cost(found.rung, job.network))


def with_card_facts(session: JobSession, row: Model, rung: str, model: bytes) -> bytes:
    """Append the metadata that a stored file lacks for its card."""
    present = onnx_file.metadata(model)
    facts = card_facts.of_version(session, row, rung)
    return attach_metadata(model, {key: value for key, value in facts.items() if PREFIX + key not in present})


def _of_trained(session: JobSession, job: Job, order: Order) -> ExportPlan:
    """A job that trains from scratch has no ladder, so take the most bits that fit."""
    row = handout.model_of(session, None)
    if not row.precisions:
        raise CommandRefused(Fault.CONFLICT, "there is no model yet: the first round makes one")
    trained = sorted(map(Precision.parse, row.precisions), key=lambda each: (-each.weight_bits, -each.activation_bits))
    return ExportPlan(order.select(list(map(str, trained)), job.network)[0], ExportState.READY, version=row.version)


def _of_ladder(session: JobSession, job: Job, order: Order, context: JobContext | None) -> ExportPlan:
    """The highest rung that fits is made first. A lower one is taken if it has measured better."""
    fitting = order.select(list(dict.fromkeys([*map(str, job.rungs), *job.top_precisions])), job.network)
    rows = versions.released(session)
    rows |= dict.fromkeys(job.top_precisions, rows[TOP_RUNG])
    usable = [name for name in fitting if name in rows and _is_usable(session, rows[name])]
    first = fitting[0]
    if context is None:
        if not usable:
            return _stopped(session, first)
    elif first not in usable or _is_behind(rows[first], rows[TOP_RUNG]):
        name = rows[first].rung if first in rows else first
        doing = next(each for each in activity.of_rungs(session, context) if each.rung == name)
        if first not in usable or doing.code in _CAN_CATCH_UP:
            return _under_way(session, context, doing, [each for each in usable if each != first])
    found = _best(session, job, rows, usable)
    if first in usable:
        return found
    return replace(found, warnings=(*found.warnings, f"{first} fits too, but only a running fleet can make it"))


def _is_usable(session: JobSession, row: Model) -> bool:
    """A lower rung loses its scores when it stops learning. It may then have classes that were deleted since."""
    return bool(row.held_out and (row.is_top or row.scores)) and not ladder.is_withdrawn(session, row)


def _is_behind(row: Model, top: Model) -> bool:
    return not (covers(row.coverage, top.coverage) and covers(top.coverage, row.coverage))


def _best(session: JobSession, job: Job, rows: Mapping[str, Model], usable: Sequence[str]) -> ExportPlan:
    statuses = status.of_rungs(session, job)
    accuracies = status.credited(statuses)
    objections = {name: each.blocked_reason for name, each in statuses.items() if each.blocked_reason}
    behind = {name for name in usable if _is_behind(rows[name], rows[TOP_RUNG])}
    best = max(
        usable, key=lambda name: (name not in behind, name not in objections, accuracies.get(rows[name].rung, 1))
    )
    warnings = []
    if best in objections:
        advice = f". To fine-tune it: '{spell(f'model request {best} --train')}'"
        warnings.append(f"the fleet gives {best} to no device: {objections[best]}{advice * (not rows[best].trained)}")
    if best in behind:
        warnings.append(f"{best} has not learned the latest changes to the pictures of {some_of(_due(session, best))}")
    return ExportPlan(best, ExportState.READY, version=rows[best].version, warnings=tuple(warnings))


def _stopped(session: JobSession, rung: str) -> ExportPlan:
    needed = _due(session, rung)
    what = "is out of date" if needed and rung in versions.released(session) else "has not been made yet"
    text = (
        f"{rung} {what}, and the aggregator is not running. Start it with '{spell('serve')}', connect"
        f" {some_of(needed) or 'devices with pictures'}, and export again."
    )
    return ExportPlan(rung, ExportState.BLOCKED, text, away=tuple(needed[:MOST_NAMED]))


def _under_way(
    session: JobSession, context: JobContext, doing: activity.RungActivity, others: Sequence[str]
) -> ExportPlan:
    rung = doing.rung
    if doing.code is Why.UNUSED:
        return ExportPlan(rung, ExportState.NEEDS_REQUEST, doing.text)
    offline = stored_devices.offline_names(session)
    away = [name for name in _due(session, rung) if name in offline]
    sentences = [doing.text]
    if away:
        sentences.append(f"Offline: {some_of(away)}.")
    if others and not doing.is_busy:
        sentences.append(f"The rung {others[0]} fits too, and is ready.")
    state = ExportState.WORKING if doing.is_busy else ExportState.BLOCKED
    quantized, fraction = quantizing.under_way(context) or ("", None)
    return ExportPlan(
        rung, state, " ".join(sentences), fraction if quantized == rung else None, tuple(away[:MOST_NAMED])
    )


def _due(session: JobSession, rung: str) -> list[str]:
    """Name the devices and leaves whose sums a rung lacks. If it has all sums, name those that could measure it."""
    top = versions.current(session)
    learned = {row[:3] for row in stored_sums.usable_sums(session, top.backbone) if not row.doubt}
    newest = versions.released(session) | {row.rung: row for row in versions.candidates(session) if row.backbone}
    own = {row[:3] for row in stored_sums.usable_sums(session, newest[rung].backbone)} if rung in newest else set()
    return sorted(device or f"{LEAF}{leaf}" for device, leaf, _ in (learned - own or learned))
