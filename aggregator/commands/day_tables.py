"""The tables of `explain`: a device's day, and its rungs."""

from collections.abc import Callable, Mapping

from bitfleet.aggregator.api.views import Json
from bitfleet.aggregator.api.views.energy import day_joules
from bitfleet.aggregator.api.views.explanation import choice_heading
from bitfleet.aggregator.commands.console import bar
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice
from bitfleet.common.number_formats import figure, size
from bitfleet.common.terminal import Table, shown
from bitfleet.protocol.model.rungs import RungNamer


def day_table(day: Json, used_j: float | None) -> Table:
    """Put the planned parts beside the used ones. An older agent has only a total of those."""
    table = Table("J a day", "planned", "used", "")
    for part in day["parts"]:
        planned = day_joules(part["planned_j"], part["source"]) if part["planned_j"] else ""
        used = day_joules(part["used_j"], part["used_source"])
        table.add_row(part["title"], planned, used, "" if planned else "from what is spare")
    limit = "" if day["limit_j"] is None else f"of {figure(day['limit_j'])}"
    table.add_row("total", day_joules(day["planned_j"]), day_joules(used_j), limit)
    return table


def rung_table(day: Json, choice: DeviceChoice, accuracies: Mapping[str, str], named: RungNamer) -> Table:
    table = Table(choice_heading(choice), "accuracy", "J a day", "")
    for rung in day["rungs"]:
        name = rung["precision"]
        joules = day_joules(rung["planned_j"], rung["source"])
        table.add_row(named(name), accuracies.get(name, ""), joules, rung["state"])
    return table


def detailed_table(day: Json | None, choice: DeviceChoice, accuracies: Mapping[str, str], named: RungNamer) -> Table:
    """Tabulate all that the choice was based on. Without a `day`, only the network's part of it is known."""
    needs = choice.alternatives
    days_j = {need.precision: need.j_per_day for need in needs}
    days_j |= {rung["precision"]: rung["planned_j"] for rung in day["rungs"]} if day else {}
    columns: dict[str, Callable[[Alternative], str]] = {
        choice_heading(choice): lambda need: named(need.precision),
        "mJ/inference": lambda need: f"{need.energy_mj:.3g}",
        "source": lambda need: need.source,
        "J/day": lambda need: figure(days_j[need.precision]),
        "mJ/reading": lambda need: f"{need.reading_mj:.3g}" if need.reading_mj else "",
        "expected accuracy": lambda need: accuracies.get(need.precision, ""),
        "ms": lambda need: "" if need.latency_ms is None else f"{need.latency_ms:.3g}",
        "memory": lambda need: "" if need.memory_bytes is None else size(need.memory_bytes),
        "traffic/month": lambda need: "" if need.download_bytes is None else size(need.download_bytes),
        "exceeds": lambda need: ", ".join(need.exceeds),
    }
    if day and (most_j := max(days_j.values())):
        columns["energy"] = lambda need: bar(days_j[need.precision], most_j, day["limit_j"])
    table = Table(*columns)
    for need in needs:
        table.add_row(*(shown(cell(need)) for cell in columns.values()))
    return table
