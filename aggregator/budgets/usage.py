"""Follow what devices with a budget really do: how many pictures they classify, and how long they are switched on."""

from collections.abc import Sequence
from typing import Final

from sqlalchemy.orm import Session

from aggregator.allocation import allowance
from aggregator.allocation.limits import ENERGY
from aggregator.budgets import energy_ledger
from aggregator.budgets.energy_ledger import RecentSpending
from aggregator.storage import history
from aggregator.storage.history import DAY_S, HOUR_S
from aggregator.storage.records import DeviceReport
from aggregator.storage.tables import Device
from protocol.costs.budget import USUAL_INFERENCES

CHANGE: Final = 0.05
"""Smaller changes are ignored, so that the precision is not chosen again every hour."""


def on_telemetry(session: Session, device: Device, before: DeviceReport, now: float) -> bool:
    """Keep the figures of the report `before`, and renew them once an hour. Return whether to choose again."""
    device.report |= DeviceReport(
        pictures_per_day=before.pictures_per_day,
        idle_j_per_day=before.idle_j_per_day,
        overhead_j_per_day=before.overhead_j_per_day,
    )
    if before.received_at // HOUR_S == now // HOUR_S or not device.has_info:
        return False
    if allowance.budget_of(device).is_mains:
        return False
    history.write(session)  # the ledger must include this report
    renew(session, [device], now)
    choice = device.choice
    limit_j = allowance.above_idle_j(device) or 0.0
    chosen_for_j = (choice.limits or {}).get(ENERGY, 0.0)
    return _differs(limit_j, chosen_for_j) or _differs(allowance.pictures_per_day(device), choice.inferences_per_day)


def renew(session: Session, devices: Sequence[Device], now: float) -> None:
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


def _differs(now: float, before: float) -> bool:
    return abs(now - before) > CHANGE * before
