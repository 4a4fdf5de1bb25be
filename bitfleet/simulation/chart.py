"""Draw the totals of several systems as bars, and their rounds as curves in the same colours."""

import io
from collections import defaultdict
from collections.abc import Mapping, Sequence
from itertools import cycle
from typing import Final

import matplotlib as mpl
import numpy as np
from matplotlib.axes import Axes
from matplotlib.figure import Figure, SubFigure
from matplotlib.ticker import MaxNLocator

from bitfleet.aggregator.api.round_results import RoundResult
from bitfleet.simulation.setup import Outcome, SimulationError
from bitfleet.simulation.summary import ALONE, DEFAULT, PLAIN, TOGETHER, SystemResult

_BASELINES: Final = {PLAIN: "#b1b8c0", DEFAULT: "#57606a", ALONE: "#d8c3a5", TOGETHER: "#24292f"}
_COLOURS: Final = ("#14968f", "#e8710a", "#4c6ef5", "#c2255c", "#7048e8", "#a68a00", "#2b8a3e", "#8d5524")
_CURVES_INCHES: Final = 2.8


def chart(summary: Sequence[SystemResult], runs: Sequence[Sequence[RoundResult]], title: str, form: str) -> bytes:
    """Return the chart as `svg` or `png`. `runs` has the rounds of each system and seed."""
    systems = dict.fromkeys(row.system for row in summary if row.system not in _BASELINES)
    colours = _BASELINES | dict(zip(systems, cycle(_COLOURS), strict=False))
    bars_inches = 0.7 + 0.32 * len(summary)
    figure = Figure(figsize=(11, 0.5 + bars_inches + _CURVES_INCHES), layout="constrained")
    above, below = figure.subfigures(2, squeeze=False, height_ratios=(bars_inches, _CURVES_INCHES)).flat
    _draw_bars(above, summary, colours)
    _draw_curves(below, summary, runs, colours)
    figure.suptitle(title, parse_math=False, fontsize=10)
    drawn = io.BytesIO()
    with mpl.rc_context({"svg.hashsalt": title}):
        figure.savefig(drawn, format=form, metadata={"Date": None} if form == "svg" else {})
    return drawn.getvalue()


def details_chart(outcomes: Sequence[Outcome], label: str, form: str) -> bytes:
    """Plot accuracy against rounds and bytes as `svg` or `png`: the mean of the seeds, with their range as a band."""
    setup = outcomes[0].setup
    if form not in {"svg", "png"}:
        raise SimulationError(f"plot {form!r}: expected a file named .svg or .png")
    if setup.evaluated_rounds < 2:
        raise SimulationError("cannot plot a single evaluated round: expected --judged 2 or more")
    figure = Figure(figsize=(10, 4), layout="constrained")
    axes, by_bytes = figure.subplots(1, 2, sharey=True)
    rounds_R = np.arange(setup.rounds - setup.evaluated_rounds + 1, setup.rounds + 1)
    sent_mb_R = np.mean([np.cumsum(outcome.up_bytes) for outcome in outcomes], axis=0)[-len(rounds_R) :] / 1e6
    for name in setup.evaluate:
        percent_SR = 100 * np.array([outcome.accuracy[name] for outcome in outcomes])
        axes.plot(rounds_R, percent_SR.mean(axis=0), label=f"{name} ({outcomes[0].arithmetic[name]})")
        axes.fill_between(rounds_R, percent_SR.min(axis=0), percent_SR.max(axis=0), alpha=0.2)
        by_bytes.plot(sent_mb_R, percent_SR.mean(axis=0))
    axes.set(xlabel="round", ylabel="accuracy, %", title=f"{label}: {setup.method} {setup.precision}")
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    axes.grid(alpha=0.3)
    axes.legend()
    by_bytes.set(xlabel="MB sent so far")
    by_bytes.grid(alpha=0.3)
    drawn = io.BytesIO()
    with mpl.rc_context({"svg.hashsalt": setup.digest}):
        figure.savefig(drawn, format=form, metadata={"Date": None} if form == "svg" else {})
    return drawn.getvalue()


def _draw_bars(figure: SubFigure, rows: Sequence[SystemResult], colours: Mapping[str, str]) -> None:
    panels: Mapping[str, Sequence[float]] = {
        "accuracy, %": [100 * row.accuracy for row in rows],
        "sent, MB": [row.up_bytes / 1e6 for row in rows],
        "received in training, MB": [row.down_bytes / 1e6 for row in rows],
        "µJ a picture, modelled\nfor a hypothetical 45 nm chip": [1e3 * row.inference_mj for row in rows],
    }
    names = [f"{row.system} {row.precision}{', not fine-tuned' * bool(row.why_untrained)}" for row in rows]
    places = range(len(rows))
    for axes, (label, values) in zip(figure.subplots(1, len(panels), sharey=True), panels.items(), strict=True):
        bars = axes.barh(places, values, color=[colours[row.system] for row in rows])
        axes.bar_label(bars, fmt="{:,.1f}", padding=2, fontsize=8)
        axes.set_title(label, fontsize=9)
        axes.set_yticks(places, names, parse_math=False)
        axes.set(xticks=[], xlim=(0, 1.25 * max(values) or 1), ylim=(len(rows) - 0.4, -0.6))
        axes.spines[["top", "right", "bottom"]].set_visible(False)


def _draw_curves(
    figure: SubFigure,
    summary: Sequence[SystemResult],
    runs: Sequence[Sequence[RoundResult]],
    colours: Mapping[str, str],
) -> None:
    by_bytes, accuracy, loss, traffic = figure.subplots(1, 4)
    _draw_accuracy_by_bytes(by_bytes, summary, colours)
    for rounds in filter(None, runs):
        _draw_run(rounds, colours[rounds[0].system], accuracy, loss, traffic)
    accuracy.set(xlabel="rounds of training", ylabel="test accuracy, %")
    loss.set(xlabel="round of training", ylabel="training loss")
    traffic.set(xlabel="MB sent in training so far", ylabel="training loss", xscale="log")
    for axes in (accuracy, loss):
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
    for axes in (by_bytes, accuracy, loss, traffic):
        axes.grid(alpha=0.3)
        axes.spines[["top", "right"]].set_visible(False)


def _draw_accuracy_by_bytes(axes: Axes, rows: Sequence[SystemResult], colours: Mapping[str, str]) -> None:
    """Draw each system with its interval. A baseline sends nothing, and is a dashed line."""
    for row in rows:
        colour = colours[row.system]
        if not row.up_bytes:
            axes.axhline(100 * row.accuracy, color=colour, linestyle="--")
            continue
        megabytes = row.up_bytes / 1e6
        axes.plot([megabytes] * 2, [100 * bound for bound in row.accuracy_interval], color=colour)
        axes.plot(megabytes, 100 * row.accuracy, "o", color=colour)
    axes.set(xlabel="MB sent in all", ylabel="test accuracy, %", xscale="log")


def _draw_run(rounds: Sequence[RoundResult], colour: str, accuracy: Axes, loss: Axes, traffic: Axes) -> None:
    """Draw a line for each rung. Rounds that do not train take no room, and only their last accuracy is shown."""
    percents = defaultdict[str, dict[int, float]](dict)
    losses = defaultdict[str, list[tuple[int, float, float]]](list)
    trained = 0
    sent_mb = 0.0
    for each in rounds:
        if each.loss is not None:
            trained += 1
            sent_mb += each.up_bytes / 1e6
            losses[each.rung].append((trained, sent_mb, each.loss))
        if each.accuracy is not None:
            percents[each.rung][trained] = 100 * each.accuracy
    for by_round in percents.values():
        accuracy.plot(list(by_round), list(by_round.values()), ".-", color=colour)
    for points in losses.values():
        numbers, megabytes, values = zip(*points, strict=True)
        loss.plot(numbers, values, ".-", color=colour)
        if sent_mb:
            traffic.plot(megabytes, values, ".-", color=colour)
