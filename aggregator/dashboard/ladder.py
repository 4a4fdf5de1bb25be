"""The ladder on the page: a table with one row for each rung, and a chart of accuracy against energy."""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from bitfleet.aggregator.api.views.models import LadderView, RungView, is_unused, unused_rungs
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.dashboard import charts, words
from bitfleet.aggregator.dashboard.parts import Column, box, card, choice, disclosure, download, link, say, small, table
from bitfleet.aggregator.model_states import Deployed
from bitfleet.aggregator.models import forgotten
from bitfleet.aggregator.models.versions import released
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.rungs.reasons import Blocked
from bitfleet.aggregator.planner.waits import Why
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Export
from bitfleet.common.number_formats import plural

BUDGETS: Final = 8
"""More lines would hide the rungs."""
RUNG_MEANS: Final = "A rung is the model at one precision and input size: W4A4@96 has 4 bits, for 96 pixels."


@dataclass(frozen=True, slots=True)
class Row:
    """A rung. `file` is its newest model, unless it has none or has stopped learning because nobody needs it."""

    rung: RungView
    file: Export | None
    devices: int


def rows_of(
    session: JobSession,
    context: JobContext,
    found: LadderView,
    running: Sequence[Deployed],
) -> list[Row]:
    models = {row.rung: row for row in released(session).values() if row.held_out}
    devices = Counter[str]()
    for each in running:
        devices[each.precision] += each.devices
    rows = []
    for rung in found.rungs:
        name = rung.precision
        model = models.get(name)
        if model is None or (not model.is_top and rung.version is None and not devices[name]):
            rows.append(Row(rung, None, devices[name]))
            continue
        file = session.get(Export, (model.version, name))
        is_kept = file is not None and forgotten.can_download(session, context.fleet.blobs, file.digest)
        rows.append(Row(rung, file if is_kept else None, devices[name]))
    return rows


def chart(found: LadderView) -> None:
    """Draw the rungs that are measured on one basis, with each device on its rung and its budget as a line."""
    records = {rung.name: rung.accuracy_record for rung in found.rungs if rung.accuracy_record}
    basis = next((record.applies_to for record in records.values()), "")
    values = {name: record.value for name, record in records.items() if record.applies_to == basis}
    costs_mj = {rung.name: rung.picture_mj for rung in found.rungs if rung.picture_mj}
    rungs = {name: (picture_mj, values[name]) for name, picture_mj in costs_mj.items() if name in values}
    if not rungs:
        return
    heights = {rung.precision: values[rung.name] for rung in found.rungs if rung.name in rungs}
    placed = [place for place in found.devices if place.precision in heights]
    budgets = ((place.picture_budget_mj, place.device) for place in reversed(found.devices))
    owners = {budget_mj: device for budget_mj, device in budgets if budget_mj is not None}
    with box("inset"):
        charts.ladder(
            rungs,
            [(place.device, (place.picture_mj, heights[place.precision])) for place in placed],
            {f"budget of {device}": budget_mj for budget_mj, device in sorted(owners.items())[:BUDGETS]},
        )


def show(rows: Sequence[Row], query: Mapping[str, str], version: int, ladder: LadderView) -> None:
    """List the rungs. The row of `version` is highlighted, and a rung's name opens its details."""
    unused = [row.rung.name for row in rows if is_unused(row.rung) and not row.devices]
    rows = [row for row in rows if row.rung.name not in unused]

    def name(row: Row) -> None:
        rung = row.rung
        if row.file is None:
            say(rung.name)
        else:
            choice(rung.name, {**query, "version": str(row.file.version)})
        _below(f"{ladder.network}, {words.weights(rung.precision)}")

    columns: list[Column[Row]] = [
        Column("Rung", name, wide=True),
        Column("Accuracy", lambda row: show_accuracy(row.rung.accuracy_record), number=True),
        Column("Per picture", _cost, number=True),
        Column("Devices", _devices, number=True),
        Column("File", _file, number=True),
        Column("State", _state, wide=True),
    ]
    chosen = next((at for at, row in enumerate(rows) if row.file and row.file.version == version), None)
    with card("Ladder", "each device runs the most accurate rung that fits its budget", "flush rungs"):
        table(rows, columns, chosen)
        with box("inset soft small gap"):
            if unused:
                say(unused_rungs(unused), tag="div")
            with disclosure("How to read this"):
                say(f"{RUNG_MEANS} ~ is estimated, not measured with a meter.", tag="div")
                say(ladder.turns, tag="div")


def _below(note: str) -> None:
    say(note, "soft small", "div")


def show_accuracy(record: ModelAccuracy | None) -> object:
    if record is None:
        return words.NOTHING
    say(record.figure)
    _below(record.applies_to)
    return None


def _is_estimated(rung: RungView) -> bool:
    return bool(rung.energy_mj) and rung.source != "measured"


def _cost(row: Row) -> object:
    rung = row.rung
    if not rung.picture_mj:
        return words.NOTHING
    say(f"{'~' if _is_estimated(rung) else ''}{words.joules(rung.picture_mj)}")
    if rung.latency_ms:
        _below(f"network {words.figure(rung.latency_ms)} ms")
    return None


def _devices(row: Row) -> object:
    if not row.devices:
        return "none"
    return link(plural(row.devices, "device"), f"/devices?precision={row.rung.precision}")


def _file(row: Row) -> object:
    if row.file is None:
        return words.NOTHING
    download(row.file.version, row.file.precision, row.file.digest)
    _below(f"version {row.file.version}, {words.size(row.file.model_bytes)}")
    return None


def _state(row: Row) -> None:
    if description := _description(row):
        small(description)
    if (activity := row.rung.activity) and (activity.requested or activity.code is not Why.UP_TO_DATE):
        _below(f"Requested. {activity.text}" if activity.requested else activity.text)


def _description(row: Row) -> str:
    rung = row.rung
    if row.file is None and rung.objection_code in {None, Blocked.UNMEASURED}:
        return ""
    if rung.objection:
        return f"Not offered: {rung.objection}."
    state = "Fine-tuned on the fleet's pictures." if rung.trained else "Pretrained layers, with the fleet's classes."
    if rung.export_only:
        state += " For export only."
    if rung.model_labelled:
        return f"{state} Also learned from {rung.model_labelled:,} model-labelled pictures."
    return state
