"""The Energy page: energy and traffic over time, and budgets and batteries, for a job or one device."""

from collections.abc import Collection, Sequence
from datetime import tzinfo
from math import ceil, fsum
from typing import Final

from bitfleet.aggregator.api.queries import require_device
from bitfleet.aggregator.api.queries.audit import BUDGETS, EVENT_ACTIONS, command_events
from bitfleet.aggregator.api.queries.energy import history_view, step_start
from bitfleet.aggregator.api.queries.page import device_account, first_joined_at, limited_accounts
from bitfleet.aggregator.api.views.energy import (
    USES,
    AccountView,
    HistoryFigures,
    HistoryView,
    Step,
    account_table,
    day_amount,
    history_table,
    use_label,
)
from bitfleet.aggregator.dashboard.models import chart_marks
from bitfleet.aggregator.dashboard.rendering import Variables, Visit
from bitfleet.aggregator.health.overspending import TOLERANCE
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.protocol.costs.budget import DAY_S, HOUR_S, Budget
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.messages import EnergySource

_ROWS: Final = 20
_PERIODS: Final = {"hour": "Last 2 days by hour", "day": "Last 4 weeks by day", "week": "Last year by week"}
_SPANS_S: Final = {Step.HOUR: 2 * DAY_S, Step.DAY: 28 * DAY_S, Step.WEEK: 364 * DAY_S}
_LENGTHS_S: Final = {Step.HOUR: HOUR_S, Step.DAY: DAY_S, Step.WEEK: 7 * DAY_S}


def read_energy(visit: Visit, session: JobSession) -> Variables:
    device = visit.query.get("device", "")
    require_device(session, device or None)
    now = visit.now
    shown = visit.shown(_ROWS)
    step = _chosen_step(visit, session)
    history = history_view(
        session,
        now,
        since=now - _SPANS_S[step],
        until=now,
        step=step,
        device=device,
        job="" if device else visit.api.context.name,
        each=not device,
        most=shown + 1,
        zone=visit.zone,
    )
    accounts = [device_account(session, device, now)] if device else limited_accounts(session, shown + 1, now)
    top_users = history.model_copy(update={"devices": history.devices[:shown]})
    budget_changes = list(command_events(session, EVENT_ACTIONS[BUDGETS], device))
    return {
        "device": device,
        "periods": _PERIODS,
        "period": step.value,
        "step": _ROWS,
        "accounts": account_table(accounts[:shown]),
        "has_more_accounts": len(accounts) > shown,
        "used_amounts": {account.device: _used_amount(account) for account in accounts},
        "tolerance": TOLERANCE,
        "last_day": _by_use(accounts[0]) if device else {},
        "total_mj": _spent_mj(history.points),
        "measured_mj": _spent_mj(history.points, source=EnergySource.MEASURED),
        "idle_mj": _spent_mj(history.points, USES["idle"]),
        **_charts(history, visit.zone, chart_marks(budget_changes, history.since)),
        "top_users": history_table(top_users, visit.zone) if history.devices else None,
        "totals_mj": {each.device: _spent_mj([each]) for each in history.devices},
        "has_more_users": len(history.devices) > shown,
    }


def _chosen_step(visit: Visit, session: JobSession) -> Step:
    """By default, a fleet is shown by the hour while all its history fits that chart."""
    chosen = visit.query.get("by", "")
    if chosen in _PERIODS:
        return Step(chosen)
    age_s = visit.now - (first_joined_at(session) or visit.now)
    return Step.HOUR if age_s < _SPANS_S[Step.HOUR] else Step.DAY


def _used_amount(account: AccountView) -> str:
    """Format only what counts against the budget, in the budget's own unit."""
    if account.budget_used is None:
        return ""
    budget = Budget.parse(account.budget)
    return f"{day_amount(account.budget_used * budget.j_per_day, in_wh=budget.includes_idle)} a day"


def _by_use(account: AccountView) -> dict[str, float]:
    spent_j = {use_label(use).capitalize(): getattr(account, f"{use}_j") for use in USES}
    return {label: joules for label, joules in spent_j.items() if joules}


def _charts(history: HistoryView, zone: tzinfo, marks: Sequence[tuple[float, str]]) -> Variables:
    """Idle power would dwarf every use that a budget controls, so the chart leaves it out."""
    starts = _starts(history, zone)
    by_start = {point.start: point for point in history.points}
    steps = [[by_start[start]] if start in by_start else [] for start in starts]
    work_j = {
        use_label(use): [_spent_mj(points, purposes) / MJ_PER_J for points in steps]
        for use, purposes in USES.items()
        if use != "idle" and _spent_mj(history.points, purposes)
    }
    traffic = {
        "sent": [sum(point.sent_bytes for point in points) for points in steps],
        "received": [sum(point.received_bytes for point in points) for points in steps],
    }
    columns = {"kind": "columns", "starts": starts}
    return {
        "energy_chart": {**columns, "unit": "J", "series": work_j, "marks": marks} if work_j else None,
        "traffic_chart": {**columns, "unit": "B", "series": traffic, "marks": []},
    }


def _starts(history: HistoryView, zone: tzinfo) -> list[float]:
    """Return the start of every step, including empty steps."""
    step_s = _LENGTHS_S[history.step]
    count = ceil((history.until - history.since) / step_s)
    middles = (history.since + (number + 0.5) * step_s for number in range(count))  # a day may have 23 hours
    return [step_start(history.step, middle, zone) for middle in middles]


def _spent_mj(figures: Sequence[HistoryFigures], purposes: Collection[str] = (), source: str = "") -> float:
    """Add up the energy, by default of all purposes and sources."""
    totals = (total for each in figures for total in each.energy if source in {"", total.source})
    return fsum(total.energy_mj for total in totals if not purposes or total.purpose in purposes)
