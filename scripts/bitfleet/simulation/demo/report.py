"""The demo's report: one self-contained HTML file without scripts. Plots are inline SVG."""

from typing import Any

from bitfleet.common.number_formats import size
from bitfleet.report.frame import filled
from bitfleet.report.plots import COLOURS, GRID, INK, MUTED, inline, page


def render(result: dict[str, Any]) -> str:
    colours = dict(zip(result["precisions"], COLOURS, strict=False))
    plots = {
        "accuracy": _accuracy(result, colours),
        "bytes": _bytes(result),
        "energy": _energy(result, colours),
        "size": _size(result, colours),
    }
    return filled("scratch_demo.html.j2", plots=plots, colours=colours, **result)


def _accuracy(result: dict[str, Any], colours: dict[str, str]) -> str:
    figure, axes = page("model version", "accuracy on the hold-out set")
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
    return inline(figure)


def _bytes(result: dict[str, Any]) -> str:
    figure, axes = page("", "bytes per device and round")
    names = ("sent", "sent, fp32", "received", "received, fp32")
    values = [result["per_round"][key] for key in ("up", "up_fp32", "down", "down_fp32")]
    bars = axes.bar(names, values, color=[COLOURS[0], GRID, COLOURS[1], GRID])
    axes.bar_label(bars, [size(round(value)) for value in values], color=MUTED)
    axes.set_yscale("log")
    return inline(figure)


def _energy(result: dict[str, Any], colours: dict[str, str]) -> str:
    figure, axes = page("", "J per day (modelled)")
    devices = [device for device in result["devices"] if device["needs_j_per_day"] is not None]
    names, needs = zip(*((device["name"], device["needs_j_per_day"]) for device in devices), strict=True)
    axes.bar(names, needs, color=[colours[device["precision"]] for device in devices])
    axes.tick_params(axis="x", rotation=30)
    return inline(figure)


def _size(result: dict[str, Any], colours: dict[str, str]) -> str:
    figure, axes = page("ONNX file, kB", "accuracy on the hold-out set")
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
    return inline(figure)
