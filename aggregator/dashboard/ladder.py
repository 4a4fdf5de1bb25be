"""The ladder on the page: a chart of accuracy against energy, and a table of the rungs."""

from typing import Final

from aggregator.api.ladder import LadderView, RungView
from aggregator.dashboard import charts, words
from aggregator.dashboard.devices import runs
from aggregator.dashboard.parts import Column, box, card, link, small, table
from protocol.cli.text import plural

BUDGETS: Final = 8
"""More lines would hide the rungs."""


def chart(found: LadderView) -> None:
    """Draw the measured rungs, with each device on its rung and its budget as a line."""
    rungs = {
        rung.precision: (rung.energy_mj, rung.accuracy)
        for rung in found.rungs
        if rung.energy_mj and rung.accuracy is not None
    }
    if not rungs:
        return
    placed = [place for place in found.devices if place.precision in rungs]
    owners = {place.budget_mj: place.device for place in reversed(found.devices) if place.budget_mj is not None}
    with box("inset"):
        charts.ladder(
            rungs,
            [(place.device, (place.energy_mj, rungs[place.precision][1])) for place in placed],
            {f"budget of {device}": budget_mj for budget_mj, device in sorted(owners.items())[:BUDGETS]},
        )


def show(found: LadderView) -> None:
    def devices(rung: RungView) -> object:
        return link(plural(rung.devices, "device"), f"/devices?precision={rung.precision}") if rung.devices else "none"

    columns: list[Column[RungView]] = [
        Column("Weights", lambda rung: runs(rung.precision)),
        Column("Input", lambda rung: f"{rung.pixels} pixels", number=True),
        Column("Accuracy", lambda rung: words.percent(rung.accuracy), number=True),
        Column("Energy per picture", _energy, number=True),
        Column("Devices", devices, number=True),
        Column("State", lambda rung: small(_state(rung)), wide=True),
    ]
    with card("Ladder", "accuracy against energy per picture", "flush") as element:
        element.key = "ladder"
        chart(found)
        table(found.rungs, columns)


def _energy(rung: RungView) -> str:
    return ("~" if rung.energy_mj and rung.source != "measured" else "") + words.joules(rung.energy_mj)


def _state(rung: RungView) -> str:
    if rung.objection:
        return f"Not offered: {rung.objection}."
    return "Trained by the fleet." if rung.trained else "Not trained."
