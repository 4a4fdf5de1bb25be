"""Plots a measurement: the median of each window next to the percentiles of all calls.

The plot is just a few lines, bars and labels. SVG is written directly, and PNG and PDF with Pillow, because matplotlib
would take tens of megabytes on a device.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from io import BytesIO
from itertools import cycle
from math import ceil, floor, log10
from pathlib import Path
from typing import Final
from xml.sax.saxutils import escape

from bitfleet.common.files.formats import Format, check_ending
from bitfleet.common.files.outputs import write_output
from bitfleet.edge.measure.assessment import (
    accuracy_of,
    as_judged,
    day_of,
    described_limits,
    marks_of,
    model_of,
    occasional_ms,
)
from bitfleet.edge.measure.document import Document, Limits, Measured
from bitfleet.protocol.text import printable

PLOT: Final = Format("a plot", (".svg", ".png", ".pdf"), needs_ending=True)
COLOURS: Final = ("#5b6b7b", "#0b6e99", "#c8553d", "#2a9d8f", "#e09f3e", "#7b4b94")
_LIMIT_COLOUR: Final = "#c1121f"
INK: Final = "#222222"
AXIS: Final = "milliseconds of one call: windows' medians, bar p50 to p90, line to p99 (or the slowest)"

WIDTH: Final = 800
TOP: Final = 48
LINE: Final = 14
ROW: Final = 56
"""Height of one subject."""
BOTTOM: Final = 48
EDGE: Final = 16
FONT: Final = 12
LETTER: Final = 0.6 * FONT
"""Upper bound for the mean width of a letter; no font is measured."""
_MOST_STRETCH: Final = 2
"""The axis grows to at most this multiple of the slowest call to show a limit."""
MAX_TICKS: Final = 8
SHARPNESS: Final = 2
"""PNG pixels per drawing unit."""


@dataclass(frozen=True, slots=True)
class Bar:
    """A filled rectangle, positioned by its top left corner. Lines are thin rectangles."""

    x: float
    y: float
    width: float
    height: float
    colour: str


@dataclass(frozen=True, slots=True)
class Word:
    """Text positioned by its baseline. `anchor` says whether `x` is its start, middle or end."""

    x: float
    y: float
    text: str
    anchor: str = "start"


Shape = Bar | Word


def write_plot(path: Path, document: Document) -> None:
    shapes = list(_shapes(document))
    height = TOP + ROW * len(document.subjects) + BOTTOM
    check_ending(path, PLOT)
    form = path.suffix.lower().removeprefix(".")
    write_output(path, _svg(shapes, height).encode() if form == "svg" else _paint(shapes, height, form))


def _shapes(document: Document) -> Iterator[Shape]:
    """A row for each subject above an axis that begins at 0, so that lengths can be compared."""
    captions = [_caption(subject, document.limits) for subject in document.subjects]
    left = EDGE + LETTER * max(len(printable(line)) for lines in captions for line in lines) + 8
    left = min(left, WIDTH / 2)
    subjects = document.subjects if document.limits is None else tuple(map(as_judged, document.subjects))
    latencies = [subject.latency for subject in subjects if subject.latency is not None]
    medians = [window.p50_ms for subject in subjects for window in subject.counted]
    slowest = max([*medians, *(latency.p99_ms or latency.max_ms for latency in latencies)], default=1.0)
    limits_ms = _limits_ms(subjects, document.limits)
    slowest = max([slowest, *(ms for row in limits_ms for ms in row.values() if ms <= _MOST_STRETCH * slowest)])
    ticks = _ticks(slowest)
    scale = (WIDTH - EDGE - left) / max(slowest, ticks[-1])
    bottom = TOP + ROW * len(document.subjects)
    yield Word(EDGE, TOP - 14 - LINE, document.conditions.board)
    if document.limits is not None:
        yield Word(EDGE, TOP - 14, described_limits(document.limits))
    yield Bar(left, TOP, 1, bottom - TOP, INK)
    yield Bar(left, bottom, WIDTH - EDGE - left, 1, INK)
    for tick in ticks:
        yield Bar(left + scale * tick, bottom, 1, 4, INK)
        yield Word(left + scale * tick, bottom + 17, f"{tick:g}", "middle")
    yield Word(WIDTH - EDGE, bottom + 36, AXIS, "end")
    yield from _limit_lines(limits_ms, left, scale)
    for number, (subject, colour) in enumerate(zip(subjects, cycle(COLOURS), strict=False)):
        middle = TOP + ROW * (number + 0.5)
        for place, line in enumerate(captions[number]):
            yield Word(left - 8, middle + 4 + LINE * (place - 1), line, "end")
        if (latency := subject.latency) is None:
            continue
        p50, p90, end = (left + scale * ms for ms in (latency.p50_ms, latency.p90_ms, latency.p99_ms or latency.max_ms))
        yield Bar(p50, middle - 9, max(p90 - p50, 1), 18, _pale(colour))
        yield Bar(p50 - 1, middle - 9, 2, 18, colour)
        yield Bar(p90, middle, max(end - p90, 0), 1, colour)
        for window in subject.counted:
            yield Bar(left + scale * window.p50_ms, middle + 11, 1, 7, colour)
        yield Word(p50, middle - 12, f"{latency.p50_ms:.3g}", "middle")


def _limits_ms(subjects: Sequence[Measured], limits: Limits | None) -> list[dict[str, float]]:
    """Return for each row the time of a call at which it would reach each limit, at its own power."""
    rows: list[dict[str, float]] = [{} for _ in subjects]
    if limits is None:
        return rows
    allowed_j = limits.budget_j
    for row, subject in zip(rows, subjects, strict=True):
        day = day_of(subject, limits)
        if allowed_j is not None and subject.latency and day and day.network.joules:
            left_j = max(0.0, allowed_j - day.total_j + day.network.joules)
            row["budget"] = subject.latency.p50_ms * left_j / day.network.joules
        if limits.max_latency_ms is not None:
            steady_share = (
                subject.latency.p50_ms / occasional_ms(subject) if subject.latency and subject.after_pause_ms else 1
            )
            row["latency limit"] = steady_share * limits.max_latency_ms
    return rows


def _limit_lines(limits_ms: Sequence[Mapping[str, float]], left: float, scale: float) -> Iterator[Shape]:
    """Each line is named in its last row. One that is beyond the axis is only named."""
    names: dict[str, Word] = {}
    for number, row in enumerate(limits_ms):
        for place, (name, limit_ms) in enumerate(row.items()):
            x = left + scale * limit_ms
            y = TOP + ROW * (number + 1) - 4 - LINE * place
            if x > WIDTH - EDGE + 1:
                names[name] = Word(WIDTH - EDGE, y, f"{name} at {limit_ms:,.0f} ms", "end")
                continue
            yield Bar(x, TOP + ROW * number, 1.5, ROW, _LIMIT_COLOUR)
            has_room = x + LETTER * len(name) < WIDTH - EDGE
            names[name] = Word(x + 5, y, name) if has_room else Word(x - 4, y, name, "end")
    yield from names.values()


def _caption(subject: Measured, limits: Limits | None) -> tuple[str, str, str]:
    """Return the cells of the table that the axis does not show."""
    energy = (subject if limits is None else as_judged(subject)).energy
    facts = [] if energy is None or energy.net_mj is None else [f"{energy.net_mj:.3g} mJ {energy.source}"]
    accuracy = accuracy_of(subject)
    label = f"{subject.marked_label}, {accuracy} accuracy" if accuracy else subject.marked_label
    return label, model_of(subject), ", ".join([*facts, *marks_of(subject, limits)])


def _ticks(most: float) -> list[float]:
    power = 10.0 ** floor(log10(max(most, 1e-9) / MAX_TICKS))
    step = next(power * factor for factor in (1, 2, 5, 10) if most / (power * factor) <= MAX_TICKS)
    return [number * step for number in range(ceil(most / step) + 1) if number * step <= most]


def _pale(colour: str) -> str:
    """Return a 40 % tint of a colour."""
    parts = (int(colour[at : at + 2], 16) for at in (1, 3, 5))
    return "#" + "".join(f"{round(255 - 0.4 * (255 - part)):02x}" for part in parts)


def _svg(shapes: Sequence[Shape], height: int) -> str:
    size = f'width="{WIDTH}" height="{height}"'
    font = f'font-family="sans-serif" font-size="{FONT}" fill="{INK}"'
    lines = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" {size} {font}>',
        f'<rect {size} fill="#ffffff"/>',
    ]
    for shape in shapes:
        at = f'x="{shape.x:.1f}" y="{shape.y:.1f}"'
        if isinstance(shape, Bar):
            lines.append(f'<rect {at} width="{shape.width:.1f}" height="{shape.height:.1f}" fill="{shape.colour}"/>')
        else:
            lines.append(f'<text {at} text-anchor="{shape.anchor}">{escape(printable(shape.text))}</text>')
    return "\n".join([*lines, "</svg>", ""])


def _paint(shapes: Sequence[Shape], height: int, form: str) -> bytes:
    from PIL import Image, ImageDraw, ImageFont  # noqa: PLC0415 (only PNG and PDF need it)

    picture = Image.new("RGB", (SHARPNESS * WIDTH, SHARPNESS * height), "#ffffff")
    draw = ImageDraw.Draw(picture)
    font = ImageFont.load_default(SHARPNESS * FONT)
    for shape in shapes:
        x = SHARPNESS * shape.x
        y = SHARPNESS * shape.y
        if isinstance(shape, Bar):
            corner = (x + SHARPNESS * shape.width - 1, y + SHARPNESS * shape.height - 1)
            if corner[0] >= x:
                draw.rectangle(((x, y), corner), shape.colour)
        else:
            draw.text(
                (x, y), printable(shape.text), INK, font, anchor={"start": "ls", "middle": "ms"}.get(shape.anchor, "rs")
            )
    painted = BytesIO()
    picture.save(painted, form, resolution=SHARPNESS * 96)
    return painted.getvalue()
