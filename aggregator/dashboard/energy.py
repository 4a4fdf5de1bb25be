"""The Energy page: energy and traffic over time, for a job or one device."""

from collections.abc import Mapping, Sequence
from datetime import tzinfo
from math import ceil, fsum
from typing import Final

from aggregator.api import timeline
from aggregator.api.history import HistoryDevice, HistoryFigures, HistoryPoint, HistoryView, Step, begin, history_view
from aggregator.dashboard import charts, words
from aggregator.dashboard.frame import Page
from aggregator.dashboard.live import PageContext
from aggregator.dashboard.parts import Column, box, card, choice, empty, heading, show_more, table, tabs
from aggregator.storage.store import JobSession
from protocol.wire.messages import EnergySource

STEP: Final = 20
DAY_S: Final = 86400.0
STEPS: Final[Mapping[str, tuple[Step, str, float]]] = {
    "hour": (Step.HOUR, "Last 2 days by hour", 2 * DAY_S),
    "": (Step.DAY, "Last 4 weeks by day", 28 * DAY_S),
    "week": (Step.WEEK, "Last year by week", 364 * DAY_S),
}
"""The values of the query parameter `by`."""
LENGTHS_S: Final = {Step.HOUR: 3600.0, Step.DAY: DAY_S, Step.WEEK: 7 * DAY_S}


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        step, _, span_s = STEPS.get(context.query.get("by", ""), STEPS[""])
        self.device, now = context.query.get("device", ""), context.now
        self.history = history_view(
            session,
            now,
            since=now - span_s,
            until=now,
            step=step,
            device=self.device,
            job=context.api.context.name,
            each=not self.device,
            most=context.shown(STEP) + 1,
            zone=context.zone,
        )
        budgets = timeline.commands(session, timeline.ACTIONS[timeline.BUDGETS], self.device)
        self.budgets = [charts.Mark(each.at, each.text) for each in budgets if each.at >= self.history.since]


def show(context: PageContext, view: View) -> None:
    query, points = context.query, view.history.points
    with heading(f"Energy of {view.device}" if view.device else "Energy"):
        if view.device:
            choice("All devices", {**query, "device": ""}, "button")
    with box("stack"):
        tabs("Period", {name: title for name, (_, title, _) in STEPS.items()}, query, "by")
        spent = _by_purpose(points)
        starts = _starts(view.history, context.zone)
        if not spent:
            empty("No energy used in this period", "Energy is counted when a round ends.")
            return
        whole_mj, measured_mj = _total_mj(points), _total_mj(points, EnergySource.MEASURED)
        share = f"{words.joules(whole_mj)}, {measured_mj / whole_mj:.0%} of it measured, the rest estimated"
        with card("How much energy do the devices use?" if not view.device else "How much energy does it use?", share):
            charts.columns(spent, unit="J", starts=starts, marks=view.budgets)
        with card("How much do they send and receive?" if not view.device else "How much does it send and receive?"):
            traffic = {
                "sent": {point.start: point.sent_bytes for point in points},
                "received": {point.start: point.received_bytes for point in points},
            }
            charts.columns(traffic, unit="B", starts=starts)
        if view.history.devices:
            _devices(context, view.history.devices)


def _starts(history: HistoryView, zone: tzinfo) -> Sequence[float]:
    """Return the start of every step, including empty steps."""
    step_s = LENGTHS_S[history.step]
    count = ceil((history.until - history.since) / step_s)
    middles = (history.since + (number + 0.5) * step_s for number in range(count))  # a day may have 23 hours
    return [begin(history.step, middle, zone) for middle in middles]


def _by_purpose(points: Sequence[HistoryPoint]) -> Mapping[str, Mapping[float, float]]:
    """Return the joules in each step, by purpose."""
    found = dict[str, Mapping[float, float]]()
    for purpose, name in words.PURPOSES.items():
        amounts = {point.start: _spent_mj(point, purpose) / 1e3 for point in points}
        if any(amounts.values()):
            found[name] = amounts
    return found


def _spent_mj(figures: HistoryFigures, purpose: str) -> float:
    return fsum(total.energy_mj for total in figures.energy if total.purpose == purpose)


def _total_mj(many: Sequence[HistoryFigures], source: str = "") -> float:
    return fsum(total.energy_mj for one in many for total in one.energy if not source or total.source == source)


def _devices(context: PageContext, devices: Sequence[HistoryDevice]) -> None:
    shown = context.shown(STEP)
    columns: list[Column[HistoryDevice]] = [
        Column("Device", lambda row: choice(row.device, {**context.query, "device": row.device})),
        Column("Energy", lambda row: words.joules(_total_mj([row])), number=True),
        Column("Training", lambda row: words.joules(_spent_mj(row, "training")), number=True),
        Column("Sent", lambda row: words.size(row.sent_bytes), number=True),
        Column("Received", lambda row: words.size(row.received_bytes), number=True),
    ]
    with card("Which devices use the most?", classes="flush"):
        table(devices[:shown], columns)
        if len(devices) > shown:
            show_more(context.query, shown, STEP)


PAGE: Final = Page("/energy", "Energy", View, show, calm_s=60.0)
