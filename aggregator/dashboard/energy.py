"""The Energy page: energy and traffic over time, and budgets and batteries, for a job or one device."""

from collections.abc import Mapping, Sequence
from datetime import tzinfo
from functools import partial
from math import ceil, fsum
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.api.queries.audit import BUDGETS, EVENT_ACTIONS, command_events
from bitfleet.aggregator.api.queries.energy import account_views, history_view, step_start
from bitfleet.aggregator.api.views.energy import (
    USED_MEANS,
    USES,
    AccountView,
    HistoryDevice,
    HistoryFigures,
    HistoryPoint,
    HistoryView,
    Step,
    battery_life,
    charge,
    use_label,
    used,
)
from bitfleet.aggregator.dashboard import charts, words
from bitfleet.aggregator.dashboard.frame import Page
from bitfleet.aggregator.dashboard.live import PageContext
from bitfleet.aggregator.dashboard.parts import (
    Cell,
    Column,
    badge,
    box,
    card,
    choice,
    empty,
    facts,
    heading,
    say,
    show_more,
    table,
    tabs,
)
from bitfleet.aggregator.health.overspending import TOLERANCE
from bitfleet.aggregator.storage import columns
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.number_formats import figure
from bitfleet.protocol.costs.budget import J_PER_WH, Budget
from bitfleet.protocol.wire.messages import EnergySource

STEP: Final = 20
DAY_S: Final = 86400.0
STEPS: Final[Mapping[str, tuple[Step, str, float]]] = {
    "hour": (Step.HOUR, "Last 2 days by hour", 2 * DAY_S),
    "day": (Step.DAY, "Last 4 weeks by day", 28 * DAY_S),
    "week": (Step.WEEK, "Last year by week", 364 * DAY_S),
}
"""The values of the query parameter `by`."""
LENGTHS_S: Final = {Step.HOUR: 3600.0, Step.DAY: DAY_S, Step.WEEK: 7 * DAY_S}


class View:
    """What the page shows."""

    def __init__(self, session: JobSession, context: PageContext) -> None:
        self.period = _period(session, context)
        step, _, span_s = STEPS[self.period]
        self.device = context.query.get("device", "")
        now = context.now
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
        is_limited = devices.belongs(session) & (columns.HAS_BUDGET | columns.HAS_BATTERY)
        rows = select(Device).where(Device.id == self.device if self.device else is_limited)
        shown = session.scalars(rows.order_by(Device.id).limit(context.shown(STEP) + 1)).all()
        self.accounts = account_views(session, shown, now)
        budgets = command_events(session, EVENT_ACTIONS[BUDGETS], self.device)
        self.budgets = [charts.Mark(each.at, each.text) for each in budgets if each.at >= self.history.since]


def _period(session: JobSession, context: PageContext) -> str:
    """Return the key in `STEPS`. By default, a fleet is shown by the hour while all its history fits that chart."""
    chosen = context.query.get("by", "")
    if chosen in STEPS:
        return chosen
    began_at = session.scalar(select(func.min(Device.joined_at))) or context.now
    _, _, span_s = STEPS["hour"]
    return "hour" if context.now - began_at < span_s else "day"


def show(context: PageContext, view: View) -> None:
    query = context.query
    points = view.history.points
    with heading(f"Energy of {view.device}" if view.device else "Energy"):
        if view.device:
            choice("All devices", {**query, "device": ""}, "button")
    with box("stack"):
        if view.device and view.accounts:
            _last_day(view.accounts[0])
        elif view.accounts:
            _budgets(context, view.accounts)
        tabs("Period", {name: title for name, (_, title, _) in STEPS.items()}, {**query, "by": view.period}, "by")
        spent = _by_use(points)
        starts = _starts(view.history, context.zone)
        if not spent:
            empty("No energy used in this period", "Devices report their energy while they are online.")
            return
        whole_mj = _total_mj(points)
        measured_mj = _total_mj(points, EnergySource.MEASURED)
        share = f"{words.joules(whole_mj)} with idle, {measured_mj / whole_mj:.0%} of it measured, the rest estimated"
        with card("How much energy do the devices use?" if not view.device else "How much energy does it use?", share):
            _energy_chart(spent, starts, view.budgets)
        with card("How much do they send and receive?" if not view.device else "How much does it send and receive?"):
            traffic = {
                "sent": {point.start: point.sent_bytes for point in points},
                "received": {point.start: point.received_bytes for point in points},
            }
            charts.columns(traffic, unit="B", starts=starts)
        if view.history.devices:
            _devices(context, view.history.devices)


def _energy_chart(
    spent: Mapping[str, Mapping[float, float]], starts: Sequence[float], marks: Sequence[charts.Mark]
) -> None:
    """Idle power would dwarf every use that a budget controls, so it is only stated."""
    if work := {use_label(use): amounts for use, amounts in spent.items() if use != "idle"}:
        charts.columns(work, unit="J", starts=starts, marks=marks)
    if "idle" in spent:
        idle = words.joules(1e3 * fsum(spent["idle"].values()))
        say(f"The chart leaves out {idle} of idle power, which only sleeping reduces.", "soft small", "p")


def _last_day(account: AccountView) -> None:
    spent_j = {use: getattr(account, f"{use}_j") for use in USES}
    rows: dict[str, Cell] = {
        use_label(use).capitalize(): f"{words.joules(1e3 * joules)} ({joules / account.total_j:.0%})"
        for use, joules in spent_j.items()
        if joules
    }
    rows["Pictures"] = f"{account.pictures:,}" if account.has_account else "not counted by this agent"
    rows["Budget"] = account.budget
    if account.budget_used is not None:
        rows["Used"] = partial(_used, account)
    rows["Charge"] = charge(account)
    rows["Battery lasts"] = battery_life(account)
    with card("Where did the energy go in the last 24 hours?", f"{words.joules(1e3 * account.total_j)} with idle"):
        facts({name: text for name, text in rows.items() if text}, two=True)
        if account.budget_used is not None:
            say(USED_MEANS, "soft small gap", "p")


def _budgets(context: PageContext, accounts: Sequence[AccountView]) -> None:
    shown = context.shown(STEP)
    cells: list[Column[AccountView]] = [
        Column("Device", lambda row: choice(row.device, {**context.query, "device": row.device})),
        Column("Budget", lambda row: row.budget),
        Column("Used", _used),
        Column("Charge", lambda row: charge(row) or words.NOTHING),
        Column("Battery lasts", lambda row: battery_life(row) or words.NOTHING),
    ]
    with card("Do budgets and batteries hold?", classes="flush"):
        table(accounts[:shown], cells)
        say(USED_MEANS, "inset soft small", "p")
        if len(accounts) > shown:
            show_more(context.query, shown, STEP)


def _used(account: AccountView) -> None:
    """Show only what counts against the budget, in the budget's own unit."""
    share = account.budget_used
    if share is None:
        say(words.NOTHING)
        return
    budget = Budget.parse(account.budget)
    used_j = share * budget.j_per_day
    amount = f"{figure(used_j / J_PER_WH)} Wh a day" if budget.includes_idle else f"{figure(used_j)} J a day"
    if share <= TOLERANCE:
        say(f"{amount} ({used(share)})")
    else:
        say(f"{amount} ")
        badge("refused", used(share))


def _starts(history: HistoryView, zone: tzinfo) -> Sequence[float]:
    """Return the start of every step, including empty steps."""
    step_s = LENGTHS_S[history.step]
    count = ceil((history.until - history.since) / step_s)
    middles = (history.since + (number + 0.5) * step_s for number in range(count))  # a day may have 23 hours
    return [step_start(history.step, middle, zone) for middle in middles]


def _by_use(points: Sequence[HistoryPoint]) -> Mapping[str, Mapping[float, float]]:
    """Return the joules in each step, by use."""
    found = dict[str, Mapping[float, float]]()
    for use in USES:
        amounts = {point.start: _spent_mj(point, use) / 1e3 for point in points}
        if any(amounts.values()):
            found[use] = amounts
    return found


def _spent_mj(figures: HistoryFigures, use: str) -> float:
    return fsum(total.energy_mj for total in figures.energy if total.purpose in USES[use])


def _total_mj(many: Sequence[HistoryFigures], source: str = "") -> float:
    return fsum(total.energy_mj for one in many for total in one.energy if not source or total.source == source)


def _devices(context: PageContext, rows: Sequence[HistoryDevice]) -> None:
    shown = context.shown(STEP)
    cells: list[Column[HistoryDevice]] = [
        Column("Device", lambda row: choice(row.device, {**context.query, "device": row.device})),
        Column("Total with idle", lambda row: words.joules(_total_mj([row])), number=True),
        Column("Inference", lambda row: words.joules(_spent_mj(row, "answers")), number=True),
        Column("Training", lambda row: words.joules(_spent_mj(row, "training")), number=True),
        Column("Sent", lambda row: words.size(row.sent_bytes), number=True),
        Column("Received", lambda row: words.size(row.received_bytes), number=True),
    ]
    with card("Which devices use the most?", classes="flush"):
        table(rows[:shown], cells)
        if len(rows) > shown:
            show_more(context.query, shown, STEP)


PAGE: Final = Page("/energy", "Energy", View, show, calm_s=60.0)
