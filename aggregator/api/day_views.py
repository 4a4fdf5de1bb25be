"""A device's day in the API: its parts as planned and as used, and its total at every rung."""

from collections.abc import Iterator

from pydantic import BaseModel, Field

from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.budgets import used_day
from bitfleet.aggregator.planner.records import Alternative
from bitfleet.aggregator.planner.rungs import reasons
from bitfleet.aggregator.planner.rungs.reasons import PREPARING
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.cost_model import Source
from bitfleet.protocol.costs.day import NONE, PART_NAMES, Day


class PartView(BaseModel):
    """One part of a day, in joules."""

    name: str = Field(examples=list(PART_NAMES))
    title: str
    planned_j: float = Field(description="0 for labels and training that take only what is spare")
    source: Source = Field(description="of the planned figure")
    used_j: float | None = Field(description="null while that is unknown")
    used_source: Source


class RungDayView(BaseModel):
    """The device's day at one rung or precision."""

    precision: str
    planned_j: float
    source: Source = Field(description="of the network's energy")
    exceeds: list[str] = Field(description="the limits that it would exceed")
    state: str = Field(description="for people, such as 'runs' or 'over the budget'")


class DayView(BaseModel):
    """What a device spends in a day. A rung fits if the total does."""

    parts: list[PartView] = Field(description="those that the device has")
    planned_j: float
    used_j: float | None = Field(description="at the rate of `used_s`; null while that is unknown")
    limit_j: float | None = Field(description="the budget, unless a low battery or idle power changes that")
    pictures: int = Field(description="the planned number")
    used_s: float = Field(description="how much time the used figures cover")
    basis: str = Field(description="for people: where the figures are from")
    rungs: list[RungDayView] = Field(description="from the most costly")


def day_view(device: Device, runs: str, *, is_use_known: bool) -> DayView | None:
    """Describe the day at the chosen precision, if there is one. The device still `runs` another while it moves."""
    planned = budgets.planned_day(device)
    if planned is None:
        return None
    running = device.choice.alternative(runs) or device.choice.alternative(device.precision) or Alternative()
    used = used_day(device, running.energy_mj) if is_use_known else None
    used_s = device.report.recent_spending.seconds if used else 0.0
    return DayView(
        parts=list(_parts(planned, used)),
        planned_j=planned.total_j,
        used_j=used.total_j if used else None,
        limit_j=budgets.day_limit_j(device),
        pictures=round(planned.pictures),
        used_s=used_s,
        basis=reasons.basis(planned, used, used_s),
        rungs=sorted(_rungs(device, planned, runs), key=lambda each: -each.planned_j),
    )


def _parts(planned: Day, used: Day | None) -> Iterator[PartView]:
    for name, part in planned.parts.items():
        spent = used.parts[name] if used else NONE
        if part.joules or spent.joules:
            yield PartView(
                name=name,
                title=PART_NAMES[name],
                planned_j=part.joules,
                source=part.source,
                used_j=spent.joules if used else None,
                used_source=spent.source,
            )


def _rungs(device: Device, planned: Day, runs: str) -> Iterator[RungDayView]:
    choice = device.choice
    awaited = choice.why.get("rung") if choice.code in PREPARING and choice.wants else ""
    for need in choice.alternatives:
        name = need.precision
        is_chosen = name == device.precision
        day = planned if is_chosen else budgets.day_at(device, need)
        state = reasons.rung_state(
            () if is_chosen and choice.feasible else need.exceeds,
            runs=name == runs,
            is_next=is_chosen and name != runs,
            is_awaited=name == awaited and need.is_pending,
            is_fixed=name == device.fixed_rung,
            is_withheld=bool(need.objection) and not need.is_pending,
        )
        yield RungDayView(
            precision=name, planned_j=day.total_j, source=day.network.source, exceeds=list(need.exceeds), state=state
        )
