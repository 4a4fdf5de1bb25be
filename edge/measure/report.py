"""Formats a measurement as terminal tables, and as Markdown to paste into a report."""

from collections.abc import Callable, Iterator
from functools import partial
from itertools import repeat
from statistics import fmean, median
from typing import Final

from rich.console import Group, RenderableType

from edge.measure.compare import Comparison, Verdict, within
from edge.measure.conditions import Moment
from edge.measure.document import Document, Measured
from edge.measure.per_call import CallEnergy
from edge.meters.power import ROUGH
from protocol.cli.terminal import Table, shown
from protocol.cli.text import markdown, markdown_table, plural
from protocol.wire.messages import EnergySource

COLOURS = {Verdict.FASTER: "green", Verdict.SLOWER: "red", Verdict.UNKNOWN: "yellow"}
MUCH_WAITING: Final = 0.1
"""Warn if a call spends more than this fraction waiting. Interrupts on an idle machine take far less."""
_WHY_WAITING: Final = "other programs were running, or a CPU quota applies"
_TIMES = ("p50", "p90", "p99", "max", "CPU p50")
_ABOVE_IDLE: Final = "above idle and in total"


def table(document: Document) -> RenderableType:
    """Return a table of milliseconds and millijoules per call."""
    figures = Table("what", "pixels", *_TIMES, *_energy_columns(document), "model")
    for row in _rows(document):
        figures.add_row(*row)
    title = f"{document.conditions.board}, {_title(document)}"
    return Group(shown(f"{title}; milliseconds and millijoules of one call, {_ABOVE_IDLE}"), figures)


def summary(document: Document) -> str:
    """Markdown with conditions, figures and problems."""
    lines = [f"**{markdown(document.conditions.board)}, {_title(document)}**", ""]
    lines += [f"- {line}" for line in _conditions(document)]
    columns = ("what", "pixels", *_TIMES, *_energy_columns(document), "model")
    lines += ["", markdown_table(columns, _rows(document, markdown))]
    compared = [f"- {one.second} against {one.first}: {one.sentence}" for one in within(document)]
    lines += ["", *compared] if compared else []
    notes = list(notes_on(document))
    return "\n".join(lines + ([""] if notes else []) + [f"- {note}" for note in notes])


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
    for subject in document.subjects:
        if subject.warm_up.calls and not subject.warm_up.steady:
            seconds = subject.warm_up.seconds
            yield f"{subject.label}: the median still moved by more than 2 % after {seconds:.0f} s of warm-up"
        yield from _throttling(subject)
        if subject.facts.agreement is not None:
            yield f"{subject.label}: agrees with the CPU on {subject.facts.agreement:.0%} of the pictures"
            if subject.energy is not None and subject.energy.source is EnergySource.MODELLED:
                yield f"{subject.label}: modelled energy covers only the CPU"
        elif (share := _waited(subject)) > MUCH_WAITING:
            yield f"{subject.label}: {share:.0%} of its time was spent waiting for a core: {_WHY_WAITING}"
        if subject.energy is not None and subject.energy.note:
            yield f"{subject.label}: {subject.energy.note}"


def _throttling(subject: Measured) -> Iterator[str]:
    if subject.throttled:
        yield f"{subject.label}: measured while {subject.throttled}; check the power supply and the cooling"
    if rejected := [window for window in subject.windows if window.rejected]:
        share = f"{len(rejected)} of {plural(len(subject.windows), 'window')}"
        p50_ms = median(window.p50_ms for window in rejected)
        yield f"{subject.label}: {share} do not count: {rejected[0].rejected}; their p50 is {_number(p50_ms)} ms"


def _waited(subject: Measured) -> float:
    """Measurements of earlier releases have only medians."""
    if subject.latency is None or not subject.latency.p50_ms:
        return 0.0
    of_medians = 1 - subject.latency.cpu_p50_ms / subject.latency.p50_ms
    return max(of_medians, fmean([window.waited for window in subject.counted] or [0.0]))


def _title(document: Document) -> str:
    threads = document.plan.threads
    return f"{plural(threads, 'thread')}, {document.when[:16]}Z"


def _rows(document: Document, escape: Callable[[str], str] = str) -> Iterator[tuple[str, ...]]:
    columns = _energy_columns(document).values()
    for subject in document.subjects:
        energies = (_number(None) if subject.energy is None else cell(subject.energy) for cell in columns)
        model = ", ".join(filter(None, (subject.facts.file, subject.facts.network)))
        yield (subject.marked_label, subject.facts.pixels, *_times(subject), *energies, escape(model))


def _times(subject: Measured) -> Iterator[str]:
    latency = subject.latency
    if latency is None:
        return repeat(_number(None), len(_TIMES))
    return map(_number, (latency.p50_ms, latency.p90_ms, latency.p99_ms, latency.max_ms, latency.cpu_p50_ms))


def _energy_columns(document: Document) -> dict[str, Callable[[CallEnergy], str]]:
    """Measured and modelled figures in separate columns, and the total from the same source."""
    sources = {subject.energy.source for subject in document.subjects if subject.energy is not None}
    names = {EnergySource.MEASURED: f"mJ, measured:{document.meter.name}", EnergySource.MODELLED: "mJ, modelled"}
    columns: dict[str, Callable[[CallEnergy], str]] = {
        name: partial(_net, source) for source, name in names.items() if source in sources
    }
    if columns:
        columns["total"] = lambda energy: _number(energy.gross_mj)
    return columns


def _net(source: EnergySource, energy: CallEnergy) -> str:
    if energy.source is not source:
        return _number(None)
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
