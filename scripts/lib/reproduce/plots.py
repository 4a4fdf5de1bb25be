"""Plots as SVG text: curves with the spread over seeds, small multiples of histograms, bars by layer.

A plot without values is an empty string.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import cycle
from statistics import fmean
from typing import Any, Final

import numpy as np
from matplotlib.figure import Figure

from bitfleet.report.plots import GRID, INK, MUTED, page, style, svg

COLOURS: Final = ("#5b6b7b", "#0b6e99", "#c8553d", "#2a9d8f", "#e09f3e", "#7b4b94")
SIZE: Final = (6.4, 3.8)
BAR: Final = 0.8
"""Width of all bars at one tick, in units of the distance between ticks."""


@dataclass(frozen=True)
class Series:
    """One line of a plot, with the values of all seeds at each tick. Baselines are dashed."""

    label: str
    points: Mapping[str, Sequence[float]]
    dashed: bool = False

    def at(self, ticks: Sequence[str]) -> tuple[list[int], list[Sequence[float]]]:
        """The places of the ticks that have values, and these values."""
        places = [place for place, tick in enumerate(ticks) if self.points.get(tick)]
        return places, [self.points[ticks[place]] for place in places]


def curves(series: Sequence[Series], ticks: Sequence[str], x: str, y: str) -> str:
    """Draw a line through the means and a band from minimum to maximum, over evenly spaced ticks."""
    figure, axes = page(x, y, SIZE)
    _curves(axes, series, ticks)
    return _with_legend(figure, axes) if any(any(line.points.values()) for line in series) else ""


def curves_beside(sides: Mapping[str, Sequence[Series]], ticks: Sequence[str], x: str, y: str) -> str:
    """Draw several `curves` plots side by side, with a shared scale and legend."""
    figure = Figure(figsize=(2.6 * len(sides) + 1.2, 3.4), layout="constrained")
    (row,) = figure.subplots(1, len(sides), sharey=True, squeeze=False)
    for axes, (title, series) in zip(row, sides.items(), strict=True):
        style(axes, x, y if title == next(iter(sides)) else "")
        axes.set_title(title, fontsize=9, color=INK)
        _curves(axes, series, ticks)
    figure.legend(*axes.get_legend_handles_labels(), loc="outside right center", frameon=False, fontsize=8)
    return svg(figure)


def scatter(places: Mapping[str, tuple[float, Sequence[float]]], x: str, y: str) -> str:
    """Draw each label at its x (on a log scale) and its mean y, with whiskers from minimum to maximum."""
    figure, axes = page(x, y, SIZE)
    for (label, (place, values)), colour in zip(places.items(), cycle(COLOURS)):
        mean = fmean(values)
        whiskers = [[mean - min(values)], [max(values) - mean]]
        axes.errorbar([place], [mean], yerr=whiskers, fmt="o", color=colour, capsize=2)
        axes.annotate(label, (place, mean), (4, 4), textcoords="offset points", color=INK, fontsize=8)
    axes.set_xscale("log")
    return svg(figure) if places else ""


def lines(curves: Mapping[str, Sequence[tuple[float, float]]], x: str, y: str) -> str:
    """Draw a line for each label, with x on a log scale."""
    figure, axes = page(x, y, SIZE)
    for (label, points), colour in zip(curves.items(), cycle(COLOURS)):
        if points:
            axes.plot(*zip(*points, strict=True), color=colour, label=label)
    axes.set_xscale("log")
    return _with_legend(figure, axes, fontsize=8) if any(curves.values()) else ""


def bars(series: Sequence[Series], ticks: Sequence[str], y: str, line: float) -> str:
    """Draw grouped bars with whiskers from minimum to maximum, and a horizontal line at the target."""
    figure, axes = page("", y, SIZE)
    width = BAR / len(series)
    for number, (bar, colour) in enumerate(zip(series, cycle(COLOURS))):
        places, values = bar.at(ticks)
        means = np.array([fmean(value) for value in values])
        whiskers = np.abs(np.array([[min(value), max(value)] for value in values]).reshape(-1, 2).T - means)
        at = [place + (number - (len(series) - 1) / 2) * width for place in places]
        axes.bar(at, means, width, yerr=whiskers, color=colour, ecolor=INK, capsize=2, label=bar.label)
    axes.axhline(line, color=INK, linewidth=1)
    axes.set_xticks(range(len(ticks)), ticks)
    return _with_legend(figure, axes) if ticks else ""


def histograms(grid: Mapping[str, Mapping[str, Mapping[float, int]]], x: str) -> str:
    """Draw a grid of weight histograms, with a row for each layer and a column for each width.

    `grid[layer][width][level]` is a count, for levels from −1 to 1. `x` labels the axis of levels.
    """
    columns = list(dict.fromkeys(width for widths in grid.values() for width in widths))
    size = (1.2 * max(len(columns), 3) + 0.8, 0.9 * len(grid) + 0.8)
    figure = Figure(figsize=size, layout="constrained")
    cells = figure.subplots(len(grid), len(columns), squeeze=False, sharex=True)
    for row, (layer, widths) in zip(cells, grid.items(), strict=True):
        row[0].set_ylabel(layer, color=MUTED, fontsize=7)
        for axes, width in zip(row, columns, strict=True):
            _levels(axes, widths.get(width, {}))
    for axes, width in zip(cells[0], columns, strict=True):
        axes.set_title(width, fontsize=8, color=INK)
    figure.supxlabel(x, color=MUTED, fontsize=8)
    return svg(figure)


def _levels(axes: Any, counts: Mapping[float, int]) -> None:
    total = sum(counts.values())
    if total:
        axes.vlines(list(counts), 0, [count / total for count in counts.values()], color=COLOURS[1], linewidth=1.2)
    axes.set_xlim(-1.1, 1.1)
    axes.set_ylim(bottom=0)
    axes.tick_params(labelsize=5, length=2)
    axes.set_yticks([])
    axes.spines[["top", "right", "left"]].set_visible(False)
    axes.spines["bottom"].set_color(GRID)


def _curves(axes: Any, series: Sequence[Series], ticks: Sequence[str]) -> None:
    for line, colour in zip(series, cycle(COLOURS)):
        places, values = line.at(ticks)
        dashes = "--" if line.dashed else "-"
        axes.plot(places, list(map(fmean, values)), dashes, marker="o", markersize=4, color=colour, label=line.label)
        axes.fill_between(places, list(map(min, values)), list(map(max, values)), color=colour, alpha=0.15, linewidth=0)
    axes.set_xticks(range(len(ticks)), ticks)


def _with_legend(figure: Figure, axes: Any, **look: Any) -> str:
    axes.legend(frameon=False, **look)
    return svg(figure)
