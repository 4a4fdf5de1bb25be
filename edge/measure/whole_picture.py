"""Adds the reading of a file to a measurement of networks, and describes what a whole picture and a day take."""

from collections.abc import Iterator
from dataclasses import replace
from functools import cache, partial
from pathlib import Path

from bitfleet.edge.measure.document import Document, Measured
from bitfleet.edge.measure.ladder import Ladder
from bitfleet.edge.measure.marks import as_judged, day_of
from bitfleet.edge.measure.pictures import picture_files
from bitfleet.edge.measure.reading import time_reading
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.protocol.costs.cost_model import daily_j
from bitfleet.protocol.costs.day import Day, Part
from bitfleet.protocol.costs.picture_price import READING_DOMINATES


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
