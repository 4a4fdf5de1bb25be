"""Follow what devices with a budget really do: how many pictures they classify, and how long they are switched on."""

from collections.abc import Sequence
from typing import Final

from aggregator.allocation import allowance
from aggregator.allocation.limits import ENERGY
from aggregator.budgets import energy_ledger
from aggregator.budgets.energy_ledger import RecentSpending
from aggregator.storage import history
from aggregator.storage.history import DAY_S, HOUR_S
from aggregator.storage.records import DeviceReport
from aggregator.storage.store import JobSession
from aggregator.storage.tables import Device
from protocol.costs.budget import USUAL_INFERENCES

CHANGE: Final = 0.05
"""Smaller changes are ignored, so that the precision is not chosen again every hour."""
FALL: Final = 0.15
"""Waiting may take most of a budget, so its noise would change the rung back and forth. Plans keep to its peaks."""


def on_telemetry(session: JobSession, device: Device, before: DeviceReport, now: float) -> bool:
    """Keep the figures of the report `before`, and renew them once an hour. Return whether to choose again."""
    device.report |= DeviceReport(
        pictures_per_day=before.pictures_per_day,
        idle_j_per_day=before.idle_j_per_day,
        overhead_j_per_day=before.overhead_j_per_day,
        waiting_j_per_day=_steady(device.report.use.waiting_j_per_day, before.waiting_j_per_day),
    )
    if not device.has_info or allowance.budget_of(device).is_mains:
        return False
    has_changed = device.report.waiting_j_per_day != before.waiting_j_per_day
    if before.received_at // HOUR_S == now // HOUR_S:
        return has_changed
    history.write(session)  # the ledger must include this report
    renew(session, [device], now)
    choice = device.choice
    limit_j = allowance.for_model_j(device) or 0.0
    chosen_for_j = (choice.limits or {}).get(ENERGY, 0.0)
    has_changed |= _differs(limit_j, chosen_for_j)
    return has_changed or _differs(allowance.pictures_per_day(device), choice.inferences_per_day)


def renew(session: JobSession, devices: Sequence[Device], now: float) -> None:
    """Read the figures from the ledger, for those of the devices that have a budget and an account."""
    limited = [each for each in devices if each.report.has_account and not allowance.budget_of(each).is_mains]
    if not limited:
        return
    spending = energy_ledger.recent_spending(session, limited, now)
    for device in limited:
        device.report |= _figures(spending[device.id])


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
