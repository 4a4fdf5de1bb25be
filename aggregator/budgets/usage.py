"""Follow what devices with a budget really do: how many pictures they classify, and how long they are switched on."""

from collections.abc import Sequence
from dataclasses import asdict
from typing import Final

from bitfleet.aggregator.allocation import allowance, days
from bitfleet.aggregator.allocation.pins import LONGEST_WAIT_S
from bitfleet.aggregator.budgets import energy_ledger
from bitfleet.aggregator.budgets.energy_ledger import RecentSpending, Spent
from bitfleet.aggregator.storage import history
from bitfleet.aggregator.storage.history import DAY_S, HOUR_S
from bitfleet.aggregator.storage.records import DeviceReport
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.budget import USUAL_INFERENCES
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.stored import from_stored
from bitfleet.protocol.wire.spending import NOTHING, Spending

CHANGE: Final = 0.05
"""Smaller changes are ignored, so that the precision is not chosen again every hour."""
FALL: Final = 0.15
"""Waiting may take most of a budget, so its noise would change the rung back and forth. Plans keep to its peaks."""
LONGEST_BATCH_S: Final = 700.0
"""A program saves its pictures every ten minutes, and the agent then has to report them."""


def on_telemetry(session: JobSession, device: Device, before: DeviceReport, now: float) -> bool:
    """Keep the figures of the report `before`, and renew them once an hour. Return whether to choose again."""
    device.report |= DeviceReport(
        pictures_per_day=before.pictures_per_day,
        idle_j_per_day=before.idle_j_per_day,
        overhead_j_per_day=before.overhead_j_per_day,
        waiting_j_per_day=_steady(device.report.use.waiting_j_per_day, before.waiting_j_per_day),
    )
    device.report |= _recent(before, device.report, device.precision)
    has_changed = 0 < device.choice.waits_since <= now - LONGEST_WAIT_S
    if not device.has_info or allowance.budget_of(device).is_mains:
        return has_changed
    has_changed |= device.report.waiting_j_per_day != before.waiting_j_per_day
    if before.received_at // HOUR_S == now // HOUR_S:
        return has_changed
    history.write(session)  # the ledger must include this report
    idle = days.idle_day(device)
    renew(session, [device], now)
    has_changed |= days.idle_day(device) != idle
    return has_changed or _differs(allowance.pictures_per_day(device), device.choice.inferences_per_day)


def _recent(before: DeviceReport, report: DeviceReport, rung: str) -> DeviceReport:
    """Continue the account since the budget was set, or since the move that it caused. `renew` keeps it to a day.

    Programs save their pictures in batches, so a rate is right only from one batch to another.
    """
    if not (report.has_account and before.recent_until):
        return DeviceReport(recent_until=report.account if report.has_account else {}, recent_rung=rung)
    recent = before.recent_spending if report.use.budget == before.use.budget else NOTHING
    added = report.totals.since(from_stored(Spending, before.recent_until))
    if report.totals.pictures and not added.pictures and added.seconds <= LONGEST_BATCH_S:
        return DeviceReport(recent=asdict(recent), recent_until=before.recent_until, recent_rung=before.recent_rung)
    has_moved = rung != before.recent_rung and report.use.seconds <= 2 * LONGEST_WAIT_S
    recent = NOTHING if has_moved else recent + added
    recent *= min(1.0, (DAY_S + HOUR_S) / max(recent.seconds, 1.0))
    return DeviceReport(recent=asdict(recent), recent_until=report.account, recent_rung=rung)


def renew(session: JobSession, devices: Sequence[Device], now: float) -> None:
    """Read the figures from the ledger, for those of the devices that have a budget and an account."""
    limited = [each for each in devices if each.report.has_account and not allowance.budget_of(each).is_mains]
    if not limited:
        return
    spending = energy_ledger.recent_spending(session, limited, now)
    for device in limited:
        device.report |= _figures(spending[device.id])
        if device.report.recent_spending.seconds > DAY_S:
            known_s = energy_ledger.known_s(device, energy_ledger.today_since(now), now)
            device.report |= DeviceReport(recent=asdict(_as_account(spending[device.id].today, known_s)))


def _as_account(spent: Spent, seconds: float) -> Spending:
    return Spending(
        seconds=seconds,
        pictures=spent.pictures,
        idle_mj=MJ_PER_J * spent.idle_j,
        overhead_mj=MJ_PER_J * spent.overhead_j,
        answers_mj=MJ_PER_J * spent.answers_j,
        learning_mj=MJ_PER_J * spent.learning_j,
        training_mj=MJ_PER_J * spent.training_j,
    )


def _figures(spending: RecentSpending) -> DeviceReport:
    """A busy day counts immediately, and a quiet one only as part of the week."""
    today = round(spending.today.pictures)
    if spending.pictures_per_day is None:
        pictures = today if today > USUAL_INFERENCES else 0
    else:
        pictures = max(today, spending.pictures_per_day)
    if spending.known_s < HOUR_S:
        return DeviceReport(pictures_per_day=pictures)
    return DeviceReport(
        pictures_per_day=pictures,
        idle_j_per_day=spending.week.idle_j * DAY_S / spending.known_s,
        overhead_j_per_day=spending.per_day.overhead_j,
    )


def _steady(measured_j: float, planned_j: float) -> float:
    is_noise = (1 - FALL) * planned_j <= measured_j <= (1 + CHANGE) * planned_j
    return planned_j if is_noise or not measured_j else measured_j


def _differs(now: float, before: float) -> bool:
    return abs(now - before) > CHANGE * before
