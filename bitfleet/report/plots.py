"""The style of our plots, and their conversion to SVG."""

import io
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

INK, MUTED, GRID = "#1c2733", "#5b6b7b", "#dde3ea"
COLOURS = ("#0b6e99", "#2a9d8f", "#c8553d", "#e09f3e", "#7a5195", "#5b6b7b", "#8a9a5b", "#b5838d")
"""One colour per precision, in order. No job has more precisions than this."""
SVG: dict[Any, Any] = {"svg.fonttype": "none", "svg.hashsalt": "bitfleet", "font.family": "sans-serif"}
"""Keep text as text, so that it can be searched and read aloud. The salt makes the output reproducible."""


def page(x: str, y: str, inches: tuple[float, float] = (5.4, 3.2)) -> tuple[Figure, Any]:
    """Make a figure of one plot, with these labels on its axes."""
    figure = Figure(figsize=inches, layout="constrained")
    axes = figure.subplots()
    style(axes, x, y)
    return figure, axes


def style(axes: Any, x: str, y: str) -> None:
    """Label both axes and apply our common plot style."""
    axes.set_xlabel(x, color=MUTED)
    axes.set_ylabel(y, color=MUTED)
    axes.spines[["top", "right"]].set_visible(False)
    axes.grid(axis="y", color=GRID, linewidth=0.8)
    axes.set_axisbelow(True)


def svg(figure: Figure, *, transparent: bool = False) -> str:
    """Render a figure as a reproducible SVG file."""
    out = io.StringIO()
    metadata = dict.fromkeys(("Date", "Creator", "Format", "Type"))
    with mpl.rc_context(SVG):
        figure.savefig(out, format="svg", transparent=transparent, metadata=metadata)
    return out.getvalue()


def inline(figure: Figure) -> str:
    """Render a figure as an SVG element for an HTML page."""
    text = svg(figure, transparent=True)
    return text[text.index("<svg") :]
