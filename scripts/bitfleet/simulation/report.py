"""The details of one setup from scratch with several seeds, as a table and as a curve."""

import io
from collections.abc import Sequence
from statistics import mean

import numpy as np
from rich import box
from rich.table import Table

from bitfleet.protocol import networks
from bitfleet.simulation.setup import Outcome, Setup, SimulationError


def table(outcomes: Sequence[Outcome], label: str) -> Table:
    """Tabulate the accuracy at every precision and the costs, with the mean and range over the seeds."""
    setup = outcomes[0].setup
    seeds = ", ".join(str(outcome.setup.seed) for outcome in outcomes)
    title = f"{label}: {setup.network}\n{setup.method} {setup.precision}, updates {setup.recipe}, seeds {seeds}"
    shown = Table(title=title, title_justify="left", box=box.SIMPLE_HEAD)
    for header in ("", "mean", "min", "max", ""):
        shown.add_column(header, justify="left" if not header else "right", no_wrap=bool(header))

    def row(name: str, unit: str, values: Sequence[float], form: str) -> None:
        shown.add_row(name, *(format(pick(values), form) for pick in (mean, min, max)), unit)

    for name in setup.evaluate:
        unit = f"% of the test, {outcomes[0].arithmetic[name]}, mean of {setup.last} rounds"
        row(f"accuracy {name}", unit, [100 * outcome.mean(name) for outcome in outcomes], ".2f")
    for name in ("up", "down"):
        series = [outcome.up_bytes if name == "up" else outcome.down_bytes for outcome in outcomes]
        row(f"bytes {name}", "per round", [mean(values) for values in series], ",.0f")
        row("", "bits per parameter and device", [bits_per_parameter(setup, values) for values in series], ".3f")
    for name in ("up", "down"):
        spent = [outcome.up_mj if name == "up" else outcome.down_mj for outcome in outcomes]
        if all(spent):
            row(f"energy {name}", "mJ of radio energy per round, modelled", [mean(values) for values in spent], ",.2f")
    if setup.private:
        shown.add_row("ε", f"{setup.private:g}", "", "", f"for all rounds, δ = 1e-5, {setup.sampled} votes in each")
    row("calibration", "bytes up, once", [outcome.calibration_bytes for outcome in outcomes], ",.0f")
    row("loss", "nats, last round", [outcome.loss[-1] for outcome in outcomes], ".3f")
    row("time", "s", [outcome.wall_s for outcome in outcomes], ",.0f")
    return shown


def bits_per_parameter(setup: Setup, round_bytes: Sequence[int]) -> float:
    """Mean bits on the wire for each of the model's parameters, everything included, per device and round."""
    return 8 * mean(round_bytes) / (setup.sampled * networks.parse(setup.network).parameters)


def plot(outcomes: Sequence[Outcome], label: str, form: str) -> bytes:
    """Plot accuracy against rounds and bytes as `svg` or `png`: the mean of the seeds, with their range as a band."""
    import matplotlib as mpl  # noqa: PLC0415 (saves half a second in workers, which also import this file)
    from matplotlib.figure import Figure  # noqa: PLC0415
    from matplotlib.ticker import MaxNLocator  # noqa: PLC0415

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
