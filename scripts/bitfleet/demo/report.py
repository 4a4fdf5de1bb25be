"""The demo's report: one self-contained HTML file without scripts. Plots are inline SVG."""

import io
from pathlib import Path
from typing import Any

import matplotlib as mpl
from jinja2 import Environment
from matplotlib.figure import Figure

from aggregator.api.words import size

PAGE = Path(__file__).with_name("report.html.j2")
INK, MUTED, GRID = "#1c2733", "#5b6b7b", "#dde3ea"
COLOURS = ("#0b6e99", "#2a9d8f", "#c8553d", "#e09f3e", "#7a5195", "#5b6b7b", "#8a9a5b", "#b5838d")
"""One colour per precision, in order. No job has more precisions than this."""
SVG: dict[Any, Any] = {"svg.fonttype": "none", "svg.hashsalt": "bitfleet", "font.family": "sans-serif"}
"""Keep text as text, so that it can be searched and read aloud. The salt makes the output reproducible."""


def render(result: dict[str, Any]) -> str:
    colours = dict(zip(result["precisions"], COLOURS, strict=False))
    plots = {
        "accuracy": _accuracy(result, colours),
        "bytes": _bytes(result),
        "energy": _energy(result, colours),
        "size": _size(result, colours),
    }
    return Environment(autoescape=True).from_string(PAGE.read_text()).render(plots=plots, colours=colours, **result)


def _accuracy(result: dict[str, Any], colours: dict[str, str]) -> str:
    figure, axes = page("model version", "accuracy on held-out pictures")
    for precision in result["precisions"]:
        points = [
            (model["version"], export["accuracy"])
            for model in result["models"]
            for export in model["exports"]
            if export["precision"] == precision and export["accuracy"] is not None
        ]
        if points:
            axes.plot(*zip(*points, strict=True), marker="o", markersize=4, label=precision, color=colours[precision])
    axes.set_ylim(0, 1.02)
    axes.xaxis.get_major_locator().set_params(integer=True)
    axes.legend(frameon=False)
    return _inline(figure)


def _bytes(result: dict[str, Any]) -> str:
    figure, axes = page("", "bytes per device and round")
    names = ("sent", "sent, fp32", "received", "received, fp32")
    values = [result["per_round"][key] for key in ("up", "up_fp32", "down", "down_fp32")]
    bars = axes.bar(names, values, color=[COLOURS[0], GRID, COLOURS[1], GRID])
    axes.bar_label(bars, [size(round(value)) for value in values], color=MUTED)
    axes.set_yscale("log")
    return _inline(figure)


def _energy(result: dict[str, Any], colours: dict[str, str]) -> str:
    figure, axes = page("", "J per day (modelled)")
    devices = [device for device in result["devices"] if device["needs_j_per_day"] is not None]
    names, needs = zip(*((device["name"], device["needs_j_per_day"]) for device in devices), strict=True)
    axes.bar(names, needs, color=[colours[device["precision"]] for device in devices])
    axes.tick_params(axis="x", rotation=30)
    return _inline(figure)


def _size(result: dict[str, Any], colours: dict[str, str]) -> str:
    figure, axes = page("ONNX file, kB", "accuracy on held-out pictures")
    for export in result["exports"]:
        axes.scatter(export["model_bytes"] / 1000, export["accuracy"], s=60, color=colours[export["precision"]])
        axes.annotate(
            export["precision"],
            (export["model_bytes"] / 1000, export["accuracy"]),
            textcoords="offset points",
            xytext=(8, -4),
            color=INK,
        )
    axes.set_xlim(0, 1.2 * max(export["model_bytes"] / 1000 for export in result["exports"]))
    axes.margins(y=0.3)
    return _inline(figure)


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


def _inline(figure: Figure) -> str:
    """Render a figure as an SVG element for an HTML page."""
    text = svg(figure, transparent=True)
    return text[text.index("<svg") :]
