"""Formats a measurement as terminal tables, and as Markdown to paste into a report."""

from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import repeat
from statistics import fmean, median
from typing import Final

from rich.console import Group, RenderableType

from bitfleet.common.number_formats import plural
from bitfleet.common.terminal import Table, shown
from bitfleet.common.text import markdown, markdown_table
from bitfleet.edge.measure.assessment import (
    accuracy_of,
    answer_of,
    as_judged,
    day_of,
    describe_picture_figures,
    described_limits,
    joules_text,
    marks_of,
    model_of,
    picture_figures,
    total_j,
)
from bitfleet.edge.measure.compare import Comparison, Verdict, within
from bitfleet.edge.measure.conditions import Moment
from bitfleet.edge.measure.document import Document, Limits, Measured
from bitfleet.edge.measure.meters.power import ROUGH
from bitfleet.edge.measure.per_call import CallEnergy
from bitfleet.edge.measure.quick import disturbance
from bitfleet.protocol.costs.day import PART_NAMES
from bitfleet.protocol.wire.messages import EnergySource

COLOURS = {Verdict.FASTER: "green", Verdict.SLOWER: "red", Verdict.UNKNOWN: "yellow"}
_TIMES = ("p50", "p90", "p99", "max", "CPU p50")
_ABOVE_IDLE: Final = "above idle and in total"
_Row = tuple[str, ...]


def table(document: Document) -> RenderableType:
    """Return a table of milliseconds and millijoules per call."""
    figures = _filled(*_columns_and_rows(document))
    title = f"{document.conditions.board}, {_title(document)}"
    limits = [] if document.limits is None else [shown(described_limits(document.limits))]
    whole: list[RenderableType] = []
    if days := _whole_days(document):
        whole.append(_filled(*days))
    if pictures := _whole_pictures(document):
        whole += [_filled(*pictures), shown(describe_picture_figures(document))]
    return Group(shown(f"{title}; milliseconds and millijoules of one call, {_ABOVE_IDLE}"), figures, *limits, *whole)


def _filled(columns: _Row, rows: list[_Row]) -> Table:
    figures = Table(*columns)
    for row in rows:
        figures.add_row(*row)
    return figures


def _whole_days(document: Document) -> tuple[_Row, list[_Row]] | None:
    """List the parts that take energy. None if only the network does."""
    limits = document.limits
    days = {each.label: day for each in document.subjects if limits and (day := day_of(each, limits))}
    names = [name for name in PART_NAMES if any(day.parts[name].joules for day in days.values())]
    if len(names) < 2:
        return None
    rows = []
    for label, day in days.items():
        joules = [*(day.parts[name].joules for name in names), day.total_j]
        rows.append((f"with {label.removesuffix(', batch 1')}", *map(joules_text, joules)))
    return ("J a day", *(PART_NAMES[name] for name in names), "total"), rows


def _whole_pictures(document: Document) -> tuple[_Row, list[_Row]] | None:
    rows = list(picture_figures(document))
    if not rows:
        return None
    return ("one picture", *rows[0][1]), [(f"with {name}", *map(_number, figures.values())) for name, figures in rows]


def summary(document: Document) -> str:
    """Markdown with conditions, figures and problems."""
    lines = [f"**{markdown(document.conditions.board)}, {_title(document)}**", ""]
    lines += [f"- {line}" for line in _conditions(document)]
    lines += ["", markdown_table(*_columns_and_rows(document, markdown))]
    if days := _whole_days(document):
        lines += ["", markdown_table(*days)]
    if pictures := _whole_pictures(document):
        lines += ["", markdown_table(*pictures), "", describe_picture_figures(document)]
    compared = [f"- {one.second} against {one.first}: {one.sentence}" for one in within(document)]
    lines += ["", *compared] if compared else []
    notes = list(notes_on(document))
    lines += ["", *(f"- {note}" for note in notes)] if notes else []
    answer = answer_of(document)
    return "\n".join([*lines, "", answer] if answer else lines)


def comparison_table(comparisons: list[Comparison]) -> Table:
    compared = Table("first", "second", "the second is")
    for one in comparisons:
        compared.add_row(one.first, one.second, shown(one.sentence, COLOURS.get(one.verdict, "")))
    return compared


def notes_on(document: Document) -> Iterator[str]:
    """Caveats about the figures."""
    if not document.complete:
        yield "interrupted: the results cover only the finished windows"
    if document.baseline is not None and document.baseline.note:
        yield document.baseline.note
    yield from document.gpu_problems
    yield from _waiting(document)
    if unsteady := [each for each in document.subjects if each.warm_up.calls and not each.warm_up.steady]:
        labels = "; ".join(each.label for each in unsteady)
        yield f"{labels}: the median still moved by more than 2 % after {unsteady[0].warm_up.seconds:.2g} s of warm-up"
    for subject in document.subjects:
        yield from _throttling(subject)
        if subject.facts.agreement is not None:
            yield f"{subject.label}: agrees with the CPU on {subject.facts.agreement:.0%} of the pictures"
            if subject.energy is not None and subject.energy.source is EnergySource.MODELLED:
                yield f"{subject.label}: modelled energy covers only the CPU"
        if subject.baseline is not None and subject.baseline.note:
            yield f"{subject.label}: {subject.baseline.note}"
        if subject.energy is not None and subject.energy.note:
            yield f"{subject.label}: {subject.energy.note}"


def _throttling(subject: Measured) -> Iterator[str]:
    if subject.throttled:
        yield f"{subject.label}: measured while {subject.throttled}; check the power supply and the cooling"
    if rejected := [window for window in subject.windows if window.rejected]:
        share = f"{len(rejected)} of {plural(len(subject.windows), 'window')}"
        p50_ms = median(window.p50_ms for window in rejected)
        yield f"{subject.label}: {share} do not count: {rejected[0].rejected}; their p50 is {_number(p50_ms)} ms"


def _waiting(document: Document) -> Iterator[str]:
    limit = document.conditions.cpu_limit
    if shares := [subject.waited for subject in document.subjects if subject.is_disturbed]:
        yield f"in the disturbed rows, {disturbance(fmean(shares), limit)}"
        if document.limits is not None:
            yield "those rows show the mean processor time of a call, and the energy modelled from it"
    elif limit and document.plan.threads > 1:
        yield f"{plural(document.plan.threads, 'thread')} ran under {limit}"


def _title(document: Document) -> str:
    network = next((each.facts.network for each in document.subjects if each.facts.rung), "")
    return ", ".join(filter(None, (network, plural(document.plan.threads, "thread"), f"{document.when[:16]}Z")))


def _columns_and_rows(document: Document, escape: Callable[[str], str] = str) -> tuple[_Row, list[_Row]]:
    if document.limits is None:
        rows = [_model_cells(document, subject, escape) for subject in document.subjects]
    else:
        rows = list(_rung_rows(document, document.limits, escape))
    has_accuracy = any(map(accuracy_of, document.subjects))
    columns = tuple(name for name in next(iter(rows), ()) if has_accuracy or name != "accuracy")
    return columns, [tuple(row[name] for name in columns) for row in rows]


def _model_cells(document: Document, subject: Measured, escape: Callable[[str], str]) -> dict[str, str]:
    return {
        "what": subject.marked_label,
        "pixels": subject.facts.pixels,
        "accuracy": accuracy_of(subject) or _number(None),
        **dict(zip(_TIMES, _times(subject), strict=True)),
        **_energy_cells(document, subject),
        "remarks": ", ".join(marks_of(subject, None)),
        "model": escape(model_of(subject)),
    }


def _rung_rows(document: Document, limits: Limits, escape: Callable[[str], str]) -> Iterator[dict[str, str]]:
    """A rung's row fits a terminal of 80 columns. `--json` also has its slower calls."""
    judged = replace(document, subjects=tuple(map(as_judged, document.subjects)))
    has_batches = any(each.facts.batch > 1 for each in document.subjects)
    for measured, subject in zip(document.subjects, judged.subjects, strict=True):
        yield {
            "rung": subject.marked_label if has_batches else subject.marked_label.replace(", batch 1", ""),
            "accuracy": accuracy_of(subject) or _number(None),
            _TIMES[0]: next(_times(subject)),
            "speed-up": _speed_up(judged, subject),
            **_energy_cells(judged, subject),
            "J/day": joules_text(total_j(subject, limits)) or _number(None),
            "remarks": ", ".join(marks_of(measured, limits)),
            "model": escape(model_of(subject)) if subject.facts.in_use else "",  # the other files are only for timing
        }


def _energy_cells(document: Document, subject: Measured) -> dict[str, str]:
    """A column for each meter and one for the model, and the total from the same source."""
    energies = [(each.energy, _energy_column(document, each)) for each in document.subjects if each.energy is not None]
    cells = dict.fromkeys(sorted(column for _, column in energies), _number(None))
    if subject.energy is not None:
        cells[_energy_column(document, subject)] = _net(subject.energy)
    if any(energy.gross_mj is not None for energy, _ in energies):
        cells["total"] = _number(None if subject.energy is None else subject.energy.gross_mj)
    return cells


def _energy_column(document: Document, subject: Measured) -> str:
    if subject.energy is not None and subject.energy.source is EnergySource.MEASURED:
        return f"mJ, measured:{(subject.meter or document.meter).name}"
    return "mJ, modelled"


def _speed_up(document: Document, subject: Measured) -> str:
    """Compare with the first row of the same batch size."""
    first = next(each for each in document.subjects if each.facts.batch == subject.facts.batch)
    if first.latency is None or subject.latency is None or not subject.latency.p50_ms:
        return _number(None)
    return f"{first.latency.p50_ms / subject.latency.p50_ms:.1f}"


def _times(subject: Measured) -> Iterator[str]:
    latency = subject.latency
    if latency is None:
        return repeat(_number(None), len(_TIMES))
    return map(_number, (latency.p50_ms, latency.p90_ms, latency.p99_ms, latency.max_ms, latency.cpu_p50_ms))


def _net(energy: CallEnergy) -> str:
    is_rough = energy.error is not None and energy.error > ROUGH
    return ("~" if is_rough else "") + _number(energy.net_mj)


def _number(value: float | None) -> str:
    return "—" if value is None else f"{value:.4g}"


def _conditions(document: Document) -> Iterator[str]:
    conditions = document.conditions
    plan = document.plan
    yield (
        f"{plural(plan.windows, 'window')} of {plan.window_s:g} s each in random order, after warm-up; times in ms and"
        f" energy in mJ of one call, {_ABOVE_IDLE}; ratios are times of the first over those of the second, with 95 %"
        " interval"
    )
    yield (
        f"{conditions.machine}, {conditions.cores} cores, {conditions.kernel},"
        f" governor {conditions.governor or 'unknown'}, nice {conditions.nice}"
    )
    if conditions.cpu_limit:
        yield f"limited by {conditions.cpu_limit}"
    if document.limits is not None:
        yield described_limits(document.limits)
    yield ", ".join(f"{name} {value}" for name, value in conditions.versions.items())
    yield f"before: {_moment(conditions.before)}; after: {_moment(conditions.after)}"
    if document.baseline is not None and document.baseline.idle_mw is not None:
        yield f"idle power {document.baseline.idle_mw:.0f} mW"
    for subject in document.subjects:
        facts = subject.facts
        digest = f", SHA-256 {facts.digest[:12]}" if facts.digest else ""
        accuracy = f", {facts.accuracy:.2%} accuracy" if facts.accuracy is not None else ""
        yield f"{subject.label}: {facts.architecture}{digest}{accuracy}"


def _moment(at: Moment) -> str:
    throttling = "unknown" if at.throttling is None else ", ".join(at.throttling.active) or "no"
    known = (
        ("", at.temperature_c, " °C"),
        ("", at.frequency_mhz, " MHz"),
        ("load ", at.load_1min, ""),
    )
    facts = [f"{name}{value:.4g}{unit}" for name, value, unit in known if value is not None]
    return ", ".join([*facts, f"throttled: {throttling}"])
