"""Charts, drawn with NiceGUI's ECharts. Their colours are legible on dark and light backgrounds."""

from collections.abc import Mapping, Sequence
from math import ceil, floor
from typing import Any, Final, NamedTuple

from aggregator.dashboard.virtual_dom import CHART, Node
from protocol.cli.text import printable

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
PERCENT: Final = {
    "axisLabel": {"color": GREY, ":formatter": "share => (100 * share).toFixed(0) + ' %'"},
    "scale": True,
    "minInterval": 0.01,  # closer ticks would all have the same label
}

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
    _chart(drawn, _axis("") | {"type": "time"}, _axis(y) | PERCENT, y, 300, marks)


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
    """Draw accuracy (0 to 1) against mJ: a line through the rungs, a dot per device, and a line per budget."""
    steps = {
        "name": "rungs",
        "type": "line",
        "symbol": "emptyCircle",
        "symbolSize": 16,
        "label": {"show": True, "formatter": "{b}", "color": GREY, "distance": 8},
        "data": [{"name": name, "value": point} for name, point in sorted(rungs.items(), key=lambda each: each[1])],
    }
    dots = {
        "name": "devices",
        "type": "scatter",
        "symbolSize": 8,
        "z": 10,
        "data": [{"name": printable(name), "value": point} for name, point in devices],
    }
    limits = {
        "name": "budgets",
        "type": "line",
        "markLine": {
            "silent": True,
            "symbol": "none",
            "label": {"formatter": "{b}", "color": GREY, "position": "insideStartTop"},
            "data": [{"name": printable(name), "xAxis": at} for name, at in budgets.items()],
        },
    }
    named = {"tooltip": {"trigger": "item", ":formatter": NAME_AS_TEXT}}
    widest = 1.15 * max(at for at, _ in (*rungs.values(), *(point for _, point in devices)))
    across = {"min": 0, "max": widest, "axisLabel": {"color": GREY, "formatter": "{value} mJ", "showMaxLabel": False}}
    accuracies = [accuracy for _, accuracy in rungs.values()]
    span = {"min": max(0, floor(10 * min(accuracies) - 0.5) / 10), "max": min(1, ceil(10 * max(accuracies) + 0.2) / 10)}
    drawn = [steps | named, dots | named, *([limits] if budgets else [])]
    label = "Accuracy against energy per picture"
    _chart(drawn, _axis("") | across, _axis("") | PERCENT | span, label, 320, (), trigger="item")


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


def _axis(name: str) -> dict[str, Any]:
    return {
        "type": "value",
        "name": name,
        "nameTextStyle": {"color": GREY, "align": "left"} if name else {},
        "axisLabel": {"color": GREY, "hideOverlap": True},
        "axisLine": {"lineStyle": {"color": LINE}},
        "splitLine": {"lineStyle": {"color": LINE}},
    }
