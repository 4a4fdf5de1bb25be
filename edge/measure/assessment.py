"""What a measurement means for the device: the cost of a whole picture and of a day, and which rungs fit."""

from collections.abc import Iterator
from dataclasses import replace
from enum import StrEnum
from functools import cache, partial
from math import ceil, floor, inf
from pathlib import Path

from bitfleet.edge.inference.kernel_choice import describe_machine
from bitfleet.edge.measure.document import Document, Limits, Measured
from bitfleet.edge.measure.history import Entry
from bitfleet.edge.measure.ladder import Ladder
from bitfleet.edge.measure.meters.base import Coverage
from bitfleet.edge.measure.per_call import CallEnergy, Latency
from bitfleet.edge.measure.pictures import picture_files, time_reading
from bitfleet.edge.measure.subject import Kind
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.protocol.costs import limits as limits_module
from bitfleet.protocol.costs.backends import CPU
from bitfleet.protocol.costs.cost_model import Source, daily_j
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.limits import ENERGY, LATENCY
from bitfleet.protocol.costs.picture_price import READING_DOMINATES
from bitfleet.protocol.model.precision import FP32
from bitfleet.protocol.operators.provenance import FOREIGN
from bitfleet.protocol.wire.messages import EnergySource

# --- What the table and the plot say about a row besides its figures ---


class Mark(StrEnum):
    """A remark on a row."""

    IN_USE = "in use"
    DISTURBED = "disturbed"
    FITS = "fits"
    OVER_BUDGET = "over budget"
    TOO_SLOW = "too slow"


def model_of(subject: Measured) -> str:
    return ", ".join(filter(None, (subject.facts.file, subject.facts.network)))


def as_judged(subject: Measured) -> Measured:
    """Replace a disturbed timing with the mean processor time of a call and its modelled energy, as the agent does."""
    if subject.latency is None or not subject.is_disturbed:
        return subject
    call_ms = subject.latency.processor_ms
    latency = Latency(subject.latency.samples, call_ms, call_ms, None, call_ms, call_ms)
    net_mj = latency.modelled_mj
    energy = CallEnergy(EnergySource.MODELLED, None, net_mj, net_mj, net_mj, "")
    return replace(subject, latency=latency, energy=energy, windows=())


def accuracy_of(subject: Measured) -> str:
    return "" if subject.facts.accuracy is None else f"{subject.facts.accuracy:.0%}"


def day_of(subject: Measured, limits: Limits) -> Day | None:
    """Return a row's whole day, with the network as it is judged. None if that energy is not known."""
    energy = as_judged(subject).energy
    if energy is None or energy.planned_mj is None or subject.facts.kind is not Kind.INFERENCE:
        return None
    pictures = limits.pictures_per_day
    network = Part(daily_j(energy.planned_mj / subject.facts.batch, pictures), Source(energy.source.value))
    planned = subject.day or Day(pictures)
    return replace(planned, network=network)


def total_j(subject: Measured, limits: Limits) -> float | None:
    day = day_of(subject, limits)
    return None if day is None else day.total_j


def joules_text(joules: float | None) -> str:
    """Round to three significant digits, or up to whole joules. The text is empty if the energy is not known."""
    if joules is None:
        return ""
    return f"{ceil(joules):,}" if joules >= 100 else f"{joules:.3g}"


def marks_of(subject: Measured, limits: Limits | None) -> list[Mark]:
    marks = [Mark.IN_USE] if subject.facts.in_use else []
    if subject.is_disturbed:
        marks.append(Mark.DISTURBED)
    return marks if limits is None else [*marks, *_verdicts(as_judged(subject), limits)]


def _verdicts(subject: Measured, limits: Limits) -> list[Mark]:
    needed_j = total_j(subject, limits)
    if subject.latency is None or needed_j is None or (limits.budget_j is None and limits.max_latency_ms is None):
        return []
    needs = {ENERGY: needed_j, LATENCY: occasional_ms(subject)}
    exceeded = limits_module.Limits(limits.budget_j, limits.max_latency_ms).broken(needs)
    return [Mark.OVER_BUDGET if name == ENERGY else Mark.TOO_SLOW for name in exceeded] or [Mark.FITS]


def occasional_ms(subject: Measured) -> float:
    """Return the time that a latency limit applies to."""
    return max(subject.latency.p50_ms if subject.latency else 0.0, subject.after_pause_ms or 0.0)


def described_limits(limits: Limits) -> str:
    allowed_j = limits.budget_j
    budget = "there is no budget" if allowed_j is None else f"may take {floor(round(allowed_j, 3)):,} J"
    latency = "" if limits.max_latency_ms is None else f" The network may take {limits.max_latency_ms:g} ms."
    return f"A day has {limits.pictures_per_day:,} pictures, and {budget}.{latency}"


# --- A whole picture, with the reading of its file ---


def with_reading(document: Document, source: Path | None, ladder: Ladder | None) -> Document:
    """Time a few files for each input size, and give each row of a ladder its whole day."""
    reading_ms = cache(partial(time_reading, picture_files(source)))
    subjects = tuple(
        replace(subject, reading_ms=reading_ms(subject.facts.input_shape) or None)
        if _is_one_picture(subject)
        else subject
        for subject in document.subjects
    )
    document = replace(document, subjects=subjects)
    if ladder is None:
        return document
    subjects = tuple(_with_day(each, ladder, reading_ms(each.facts.input_shape)) for each in subjects)
    return replace(document, subjects=subjects, limits=ladder.limits)


def _with_day(subject: Measured, ladder: Ladder, reading_ms: float) -> Measured:
    """The fleet's cost of reading comes first, because it is for the pictures that the device really classifies."""
    limits = ladder.limits
    pictures = limits.pictures_per_day
    planned = ladder.days.get(subject.facts.rung)
    if planned is None:  # a model that the ladder lacks
        any_day = next(iter(ladder.days.values()), Day(pictures))
        planned = replace(any_day, reading=Part(daily_j(ladder.reading_mj, pictures)))
    if not planned.reading.joules:
        planned = replace(planned, reading=Part(daily_j(work_mj(reading_ms / MS_PER_S), pictures)))
    return replace(subject, day=day_of(replace(subject, day=planned), limits))


def picture_figures(document: Document) -> Iterator[tuple[str, dict[str, float | None]]]:
    """Yield the name and the figures of each model that took one picture at a time."""
    for subject in map(as_judged, filter(_is_one_picture, document.subjects)):
        assert subject.latency is not None
        network_ms = subject.latency.p50_ms
        network_mj = subject.energy.planned_mj if subject.energy else None
        figures = {
            "reading": subject.reading_ms,
            "network": network_ms,
            "total": subject.reading_ms and subject.reading_ms + network_ms,
            "total mJ": subject.reading_ms and network_mj and _reading_mj(subject) + network_mj,
            "after a pause": subject.after_pause_ms,
            "peak MB": subject.peak_bytes and subject.peak_bytes / 1e6,
        }
        yield subject.label.replace(", batch 1", ""), figures


def describe_picture_figures(document: Document) -> str:
    main = _main_subject(document)
    text = "Milliseconds of one picture. The last two columns are for the network alone."
    if main is None or main.latency is None or not main.reading_ms:
        return f"{text} To time the reading too, give --data with picture files."
    text += " Reading was timed on a few of your files, and its energy is modelled."
    if main.reading_ms > main.latency.processor_ms:
        text += f" It takes longer than the network, so {READING_DOMINATES}."
    if main.day and main.day.reading.joules != daily_j(_reading_mj(main), main.day.pictures):
        text += " A day has the reading that the agent has reported, and not this one."
    return text


def _is_one_picture(subject: Measured) -> bool:
    return bool(subject.after_pause_ms is not None and subject.latency and subject.facts.input_shape)


def _main_subject(document: Document) -> Measured | None:
    """Return the model in use, or else the first that a device could get."""
    subjects = filter(_is_one_picture, document.subjects)
    return min(subjects, key=lambda subject: (not subject.facts.in_use, subject.facts.rung == "fp32"), default=None)


def _reading_mj(subject: Measured) -> float:
    return work_mj((subject.reading_ms or 0.0) / MS_PER_S)


# --- The last line of a ladder's measurement ---


def answer_of(document: Document) -> str:
    """Return nothing unless a ladder was measured."""
    limits = document.limits
    rungs = [each for each in document.subjects if each.facts.rung not in {"", "fp32"} and each.latency and each.energy]
    if limits is None or not rungs:
        return ""
    smallest_batch = min(each.facts.batch for each in rungs)
    rungs = [each for each in rungs if each.facts.batch == smallest_batch]
    basis = " Judged by processor time, since the board was busy." if any(each.is_disturbed for each in rungs) else ""
    advice = ""
    if limits.smallest_budget and limits.budget_j is not None:
        advice = f" By the agent's own timings, the smallest budget that works is {limits.smallest_budget}."
    return _choice(rungs, limits) + basis + advice


def _choice(rungs: list[Measured], limits: Limits) -> str:
    """The rungs are in the ladder's order, from the top."""
    cheapest = min(rungs, key=lambda each: total_j(each, limits) or inf)
    if limits.budget_j is None and limits.max_latency_ms is None:
        return f"There is no limit, so every rung fits. The cheapest is {_described(cheapest, limits)}."
    fitting = [each for each in rungs if Mark.FITS in marks_of(each, limits)]
    if not fitting:
        return f"No rung fits. The closest is {_described(cheapest, limits)}."
    answer = f"The highest rung that fits is {_described(fitting[0], limits)}."
    best = max(fitting, key=lambda each: each.facts.accuracy or 0.0)
    if best is fitting[0] or fitting[0].facts.accuracy is None:
        return answer
    return f"{answer} {_name(best)} fits too, and has measured {best.facts.accuracy:.0%}."


def _name(subject: Measured) -> str:
    facts = subject.facts
    return (facts.label_with_size if facts.pixels else facts.label).partition(",")[0]


def _described(subject: Measured, limits: Limits) -> str:
    latency = as_judged(subject).latency
    assert latency is not None
    figures = [f"{latency.p50_ms:.3g} ms", f"{joules_text(total_j(subject, limits)) or 0} J a day in all"]
    if limits.max_latency_ms is not None and subject.after_pause_ms:
        figures[0] = f"{occasional_ms(as_judged(subject)):.3g} ms after a pause"
    if subject.facts.accuracy is not None:
        figures.append(f"{subject.facts.accuracy:.0%} accuracy")
    return f"{_name(subject)}: {', '.join(figures)}"


# --- What the agent reports to the aggregator ---


def entries_of(document: Document, threads: int = 1, *, after_pause: bool = False) -> Iterator[Entry]:
    """Yield the results that match how the agent runs models: batch size 1 on `threads` threads.

    Energy is modelled if the meter could not resolve a call. If a model was measured twice, the first result is used.
    A device with a latency limit reports its latency `after_pause`.
    """
    seen = set()
    for subject in map(as_judged, document.subjects):
        facts = subject.facts
        latency = subject.latency
        if facts.kind is not Kind.INFERENCE or facts.batch != 1 or document.plan.threads != threads or latency is None:
            continue
        if (facts.architecture, facts.precision) in seen or facts.provider != CPU:
            continue
        if facts.architecture.startswith(FOREIGN) or (facts.rung == str(FP32) and not facts.in_use):
            continue
        seen.add((facts.architecture, facts.precision))
        energy_mj, source = _energy(subject, latency, document.meter.coverage)
        latency_ms = occasional_ms(subject) if after_pause else latency.p50_ms
        entry = Entry(document.when, facts.architecture, facts.precision, latency_ms, energy_mj, source)
        yield replace(entry, threads=threads, rung=facts.rung, machine=describe_machine())


def _energy(subject: Measured, latency: Latency, coverage: Coverage) -> tuple[float, EnergySource]:
    energy = subject.energy
    if energy is None or energy.net_mj is None or energy.net_mj < 0:
        return latency.modelled_mj, EnergySource.MODELLED
    return coverage.board_mj(energy.net_mj, 0.0), energy.source
