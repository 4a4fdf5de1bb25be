"""Why a device runs its rung: the sentences and tables of `explain`, and of the device's page."""

from collections.abc import Callable
from typing import Final

from bitfleet.aggregator.api.views import Column, Table
from bitfleet.aggregator.api.views.devices import DeviceDetail, running
from bitfleet.aggregator.api.views.energy import RungDayView, day_figure, day_unit
from bitfleet.aggregator.api.views.models import not_offered, rung_heading, rung_namer, short_accuracy
from bitfleet.aggregator.planner.accuracy import ModelAccuracy
from bitfleet.aggregator.planner.records import Alternative, DeviceChoice, DeviceInfo
from bitfleet.aggregator.planner.rungs.advice import describe_savings
from bitfleet.aggregator.planner.rungs.measurements import described
from bitfleet.common.number_formats import size
from bitfleet.common.spelling import spell

_ACCURACY_SOURCES: Final = {"rated": "measured", "prior": "estimated"}
"""The basis of an expected accuracy, by its name in a decision."""


def decision(device: DeviceDetail) -> str:
    """Say what a device runs, and why. Its name, or `It`, goes before this."""
    if device.revoked:
        return "was removed from the fleet, and gets no more models."
    if not device.precision:
        return f"has no precision yet; {device.reason or 'one is chosen when the next round starts'}."
    verb = "runs" if device.has_model else "has no model yet, and gets"
    return f"{verb} {running(device, rung_namer(device.architecture))}: {device.reason}."


def rung_table(device: DeviceDetail) -> Table[RungDayView]:
    """List the device's day at each rung. It has no rows until a precision is chosen."""
    day = device.day
    if day is None:
        return Table([], [])
    choice = DeviceChoice.view(device.decision)
    named = rung_namer(device.architecture)
    accuracies = _expected_accuracies(device, choice, short_accuracy)
    idle_j = sum(part.planned_j for part in day.parts if part.name == "idle_board")

    def total(rung: RungDayView) -> str:
        return day_figure(rung.planned_j, rung.source, in_wh=day.in_wh)

    def above_idle(rung: RungDayView) -> str:
        """Idle power takes nearly all of a budget in watt-hours, and is the same at every rung."""
        return day_figure(rung.planned_j - idle_j, rung.source, in_wh=True) if day.in_wh else ""

    columns: list[Column[RungDayView]] = [
        Column(rung_heading(choice.is_on_ladder), lambda rung: named(rung.precision)),
        Column("accuracy", lambda rung: accuracies.get(rung.precision, ""), is_number=True),
        Column(f"{day_unit(in_wh=day.in_wh)} a day", total, is_number=True),
        Column("above idle", above_idle, is_number=True),
        Column("", lambda rung: rung.state, is_wide=True),
    ]
    return Table(columns, day.rungs)


def alternative_table(device: DeviceDetail) -> Table[Alternative]:
    """Tabulate all that the choice was based on."""
    choice = DeviceChoice.view(device.decision)
    named = rung_namer(device.architecture)
    accuracies = _expected_accuracies(device, choice, lambda record: record.text)
    totals_j = day_totals_j(device)
    in_wh = device.day is not None and device.day.in_wh
    columns: list[Column[Alternative]] = [
        Column(rung_heading(choice.is_on_ladder), lambda need: named(need.precision)),
        Column("mJ/inference", lambda need: f"{need.energy_mj:.3g}", is_number=True),
        Column("source", lambda need: need.source),
        Column(
            f"{day_unit(in_wh=in_wh)}/day",
            lambda need: day_figure(totals_j[need.precision], in_wh=in_wh),
            is_number=True,
        ),
        Column("mJ/reading", lambda need: f"{need.reading_mj:.3g}" if need.reading_mj else "", is_number=True),
        Column("expected accuracy", lambda need: accuracies.get(need.precision, "")),
        Column("ms", lambda need: "" if need.latency_ms is None else f"{need.latency_ms:.3g}", is_number=True),
        Column("memory", lambda need: _size(need.memory_bytes), is_number=True),
        Column("traffic/month", lambda need: _size(need.download_bytes), is_number=True),
        Column("exceeds", lambda need: ", ".join(need.exceeds), is_wide=True),
    ]
    notes = [
        *describe_savings(choice, named),
        *not_offered({named(need.precision): need.objection for need in choice.barred if not need.is_pending}),
        *described(DeviceInfo.view(device.birth), device.precision),
        _accuracy_basis(choice),
    ]
    return Table(columns, choice.alternatives, notes)


def day_totals_j(device: DeviceDetail) -> dict[str, float]:
    """Return the day at each precision. Without a `day`, only the network's part of it is known."""
    of_network = {need.precision: need.j_per_day for need in DeviceChoice.view(device.decision).alternatives}
    return of_network | {rung.precision: rung.planned_j for rung in (device.day.rungs if device.day else ())}


def _size(count: int | None) -> str:
    return "" if count is None else size(count)


def _expected_accuracies(
    device: DeviceDetail, choice: DeviceChoice, describe: Callable[[ModelAccuracy], str]
) -> dict[str, str]:
    """Format the accuracy by precision. Empty if no precision was measured, since estimates need one."""
    if choice.is_on_ladder:
        return {rung: describe(record) for rung, record in device.rung_accuracies.items()}
    known = [need for need in choice.alternatives if need.accuracy is not None] if _is_rated(choice) else []
    return {need.precision: f"{need.accuracy:.1%} {_ACCURACY_SOURCES[need.accuracy_source]}" for need in known}


def _is_rated(choice: DeviceChoice) -> bool:
    return any(need.accuracy_source == "rated" for need in choice.alternatives)


def _accuracy_basis(choice: DeviceChoice) -> str:
    """Say how the accuracies of a device's alternatives were compared."""
    if choice.is_on_ladder:
        return "A lower rung is preferred only if it is better by more than chance."
    if _is_rated(choice):
        return (
            "Expected accuracy is the mean of the newest versions on the hold-out set, or estimated from it;"
            f" '{spell('model list')}' shows the accuracy of each version."
        )
    return "Accuracy has not been measured for each precision, so more bits are assumed to be better."
