"""A device's day on its page: the planned and the used one as stacked bars against the budget, and as a table."""

from collections.abc import Callable
from dataclasses import dataclass

from bitfleet.aggregator.api.views.energy import DayView, PartView, day_figure
from bitfleet.aggregator.dashboard.parts import Column, box, say, table
from bitfleet.aggregator.dashboard.words import NOTHING


@dataclass(frozen=True, slots=True)
class _Row:
    part: str
    title: str
    planned: str
    used: str


def show_day(day: DayView, used_j: float | None) -> None:
    """An older agent has `used_j`, but not its parts."""
    widest_j = 1.04 * max(day.planned_j, day.used_j or 0.0, day.limit_j or 0.0)
    if widest_j:
        with box("inset"), box("day"):
            _bars(day, widest_j)
    rows = [_row(part) for part in day.parts]
    rows.append(_Row("", "Total", _joules(day.planned_j), _joules(used_j)))
    columns: list[Column[_Row]] = [
        Column("Part of the day", _title, wide=True),
        Column("Planned", lambda row: row.planned, number=True),
        Column("Used", lambda row: row.used, number=True),
    ]
    table(rows, columns, len(rows) - 1)
    say(day.basis, "inset soft small gap", "p")


def _bars(day: DayView, widest_j: float) -> None:
    _bar("Planned", day, day.planned_j, lambda part: part.planned_j, widest_j)
    if day.used_j is not None:
        _bar("Used", day, day.used_j, lambda part: part.used_j or 0.0, widest_j)
    if day.limit_j is not None:
        share = day.limit_j / widest_j
        with box("limit" if share > 0.5 else "limit early") as line:
            line.props["style"] = f"--at: {100 * share:.2f}%"
            say(f"budget {_joules(day.limit_j)}", "small")


def _bar(title: str, day: DayView, total_j: float, joules: Callable[[PartView], float], widest_j: float) -> None:
    say(title, "soft small", "div")
    with box("stacked") as element:
        element.props |= {"role": "img", "aria-label": f"{title}: {_joules(total_j)} a day"}
        for part in filter(joules, day.parts):
            box(f"part {part.name}", "i").props["style"] = f"width: {100 * joules(part) / widest_j:.2f}%"


def _row(part: PartView) -> _Row:
    planned = _joules(part.planned_j, part.source) if part.planned_j else "from spare"
    return _Row(part.name, part.title.capitalize(), planned, _joules(part.used_j, part.used_source))


def _title(row: _Row) -> None:
    if row.part:
        box(f"swatch part {row.part}", "i")
    say(row.title)


def _joules(joules: float | None, source: str = "") -> str:
    return NOTHING if joules is None else f"{day_figure(joules, source)} J"
