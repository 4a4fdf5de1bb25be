"""Charts, drawn with NiceGUI's ECharts. Their colours are legible on dark and light backgrounds."""

from collections.abc import Mapping, Sequence
from math import ceil, floor
from typing import Any, Final, NamedTuple

from bitfleet.aggregator.dashboard.virtual_dom import CHART, Node
from bitfleet.common.number_formats import plural
from bitfleet.protocol.text import printable

COLOURS: Final = ("#14968f", "#c98a1b", "#7a6ff0", "#5b8def", "#b3679b", "#6b8e23", "#8c959f")
"""These avoid the red and green that indicate states."""
GREY: Final = "#8c959f"
LINE: Final = "rgba(140, 149, 159, 0.25)"

AMOUNT: Final = (
    "(value >= 1e9 ? value / 1e9 + ' G' : value >= 1e6 ? value / 1e6 + ' M' : value >= 1e3 ? value / 1e3 + ' k'"
    " : value + ' ')"
)
"""A JavaScript expression that formats `value` with an SI prefix."""
AS_TEXT: Final = """({ name, value }) => Object.assign(document.createElement("div"), {
  textContent: `${new Date(value[0]).toLocaleString("en-GB", { dateStyle: "medium", timeStyle: "short" })}: ${name}`,
  style: "max-width: 260px; white-space: normal",
})"""
"""The tooltip of a mark. ECharts would read a string as HTML, and marks quote what people wrote."""
NAME_AS_TEXT: Final = '({ name }) => Object.assign(document.createElement("div"), { textContent: name })'

Point = tuple[float, float]
Points = Sequence[Point]


class Mark(NamedTuple):
    """Something that happened at a time."""

    at: float
    text: str


def lines(series: Mapping[str, Points], *, y: str, marks: Sequence[Mark] = ()) -> None:
    """Draw a line chart of fractions (0 to 1) over Unix time."""
    drawn = [
        {
            "name": name,
            "type": "line",
            "data": [[1000 * at, value] for at, value in points],
            "symbolSize": 6,
            "lineStyle": {"width": 2},
        }
        for name, points in series.items()
    ]
    shares = [share for points in series.values() for _, share in points]
    _chart(drawn, _axis("") | {"type": "time"}, _percent_axis(y, shares), y, 300, marks)


def by_round(values: Mapping[int, float], *, y: str) -> None:
    """Draw a line chart of positive values by round number."""
    line = {"name": y, "type": "line", "data": [round(value, 3) for value in values.values()], "symbolSize": 6}
    across = _axis("") | {"type": "category", "data": [f"round {number}" for number in values]}
    _chart([line], across, _axis(y), y, 200, ())


def columns(
    series: Mapping[str, Mapping[float, float]], *, unit: str, starts: Sequence[float], marks: Sequence[Mark] = ()
) -> None:
    """Draw a stacked bar chart whose bars are at the Unix times `starts`."""
    drawn = [
        {
            "name": name,
            "type": "bar",
            "stack": "all",
            "barMaxWidth": 28,
            "data": [[1000 * start, amounts.get(start, 0.0)] for start in starts],
        }
        for name, amounts in series.items()
    ]
    across = {"type": "time", "minInterval": 1000 * (starts[-1] - starts[0]) / max(1, len(starts) - 1)}
    if marks:  # the last column is at the start of its step, and a mark may be later
        across["max"] = 1000 * max(starts[-1], *(mark.at + 1 for mark in marks))
    upwards = {"axisLabel": {"color": GREY, ":formatter": f"value => {AMOUNT} + '{unit}'"}}
    _chart(drawn, _axis("") | across, _axis("") | upwards, unit, 260, marks)


def ladder(rungs: Mapping[str, Point], devices: Sequence[tuple[str, Point]], budgets: Mapping[str, float]) -> None:
    """Draw accuracy (0 to 1) against mJ: a line through the rungs, a dot per device, and a line per budget.

    Rungs are named above their points, devices below theirs, and budgets at the top. A device's or a budget's name is
    left out if it would cover another.
    """
    label = {"show": True, "formatter": "{b}", "color": GREY, "distance": 8}
    named = {"tooltip": {"trigger": "item", ":formatter": NAME_AS_TEXT}}
    steps = {
        "name": "rungs",
        "type": "line",
        "symbol": "emptyCircle",
        "symbolSize": 16,
        "z": 8,  # above the budgets' lines
        "label": label | {"fontWeight": "bold"},
        "labelLayout": {"moveOverlap": "shiftY"},
        "data": [{"name": name, "value": point} for name, point in sorted(rungs.items(), key=lambda each: each[1])],
    }
    dots = {
        "name": "devices",
        "type": "scatter",
        "symbolSize": 8,
        "z": 10,
        "label": label | {"position": "bottom", "width": 96, "overflow": "truncate"},
        "labelLayout": {"hideOverlap": True},
        "data": [{"name": name, "value": point} for name, point in _grouped(devices)],
    }
    energies_mj = [at for at, _ in (*rungs.values(), *(point for _, point in devices))]
    widest = 1.2 * max(energies_mj)
    in_range = {printable(name): at for name, at in budgets.items() if at <= widest}
    limits = {
        "name": "budgets",
        "type": "scatter",
        "yAxisIndex": 1,
        "symbol": "diamond",
        "symbolSize": 8,
        "label": label | {"position": "top", "distance": 4, "width": 128, "overflow": "truncate"},
        "labelLayout": {"hideOverlap": True},
        "data": [{"name": name, "value": (at, 1)} for name, at in in_range.items()],
        "markLine": {
            "silent": True,
            "symbol": "none",
            "label": {"show": False},
            "data": [{"name": name, "xAxis": at} for name, at in in_range.items()],
        },
    }
    ticks = {"color": GREY, "formatter": "{value} mJ", "showMaxLabel": False, "hideOverlap": True}
    across = _axis("") | {"min": 0, "max": widest, "axisLabel": ticks}
    upwards = _percent_axis("", [accuracy for _, accuracy in rungs.values()])
    drawn = [steps | named, dots | named, *([limits | named] if in_range else [])]
    _chart(drawn, across, upwards, "Accuracy against energy per picture", 320, (), trigger="item")


def _grouped(devices: Sequence[tuple[str, Point]]) -> list[tuple[str, Point]]:
    """Give devices at the same point one name."""
    names = dict[Point, list[str]]()
    for name, point in devices:
        names.setdefault(point, []).append(printable(name))
    return [(some[0] if len(some) == 1 else plural(len(some), "device"), point) for point, some in names.items()]


def _chart(
    series: list[Any],
    x: dict[str, Any],
    y: dict[str, Any],
    label: str,
    height_px: int,
    marks: Sequence[Mark],
    trigger: str = "axis",
) -> None:
    many = len(series) + bool(marks) > 1
    options = {
        "animation": False,
        "color": list(COLOURS),
        "textStyle": {"fontFamily": "Roboto, system-ui, sans-serif"},
        "grid": {"left": 8, "right": 24, "top": 64 if many else 36, "bottom": 8, "containLabel": True},
        "legend": {"show": many, "top": 0, "left": 0, "icon": "circle", "itemWidth": 12, "textStyle": {"color": GREY}},
        "tooltip": {"trigger": trigger, "confine": True},
        "xAxis": x,
        "yAxis": [y, {"show": False, "min": 0, "max": 1}],
        "series": [*series, _marks(marks)] if marks else series,
    }
    style = f"height: {height_px}px; width: 100%"
    Node(CHART, props={"options": options, "style": style, "role": "img", "aria-label": label})


def _marks(marks: Sequence[Mark]) -> dict[str, Any]:
    """A diamond on the time axis and a vertical line for each mark."""
    return {
        "name": "changes",
        "type": "scatter",
        "yAxisIndex": 1,
        "symbol": "diamond",
        "symbolSize": 14,
        "z": 10,
        "itemStyle": {"color": GREY, "opacity": 1},
        "tooltip": {"trigger": "item", ":formatter": AS_TEXT},
        "data": [{"name": printable(mark.text), "value": [1000 * mark.at, 0]} for mark in marks],
        "markLine": {
            "silent": True,
            "symbol": "none",
            "label": {"show": False},
            "lineStyle": {"color": GREY, "opacity": 0.6},
            "data": [{"xAxis": 1000 * mark.at} for mark in marks],
        },
    }


def _percent_axis(name: str, shares: Sequence[float]) -> dict[str, Any]:
    """An axis with round ticks and some room around `shares`. ECharts' own range may go beyond 100 %."""
    low = max(0, floor(10 * min(shares) - 0.2))
    high = min(10, ceil(10 * max(shares) + 0.2))
    return _axis(name) | {
        "axisLabel": {"color": GREY, ":formatter": "share => (100 * share).toFixed(0) + ' %'"},
        "min": low / 10,
        "max": high / 10,
        "interval": 0.05 if high - low <= 3 else 0.1,
    }


def _axis(name: str) -> dict[str, Any]:
    return {
        "type": "value",
        "name": name,
        "nameTextStyle": {"color": GREY, "align": "left"} if name else {},
        "axisLabel": {"color": GREY, "hideOverlap": True},
        "axisLine": {"lineStyle": {"color": LINE}},
        "splitLine": {"lineStyle": {"color": LINE}},
    }
