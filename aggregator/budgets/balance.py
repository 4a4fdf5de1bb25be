"""A device's last 24 hours against its budget, and how long its battery lasts at that rate."""

from collections.abc import Collection
from dataclasses import dataclass
from typing import Final

from sqlalchemy.orm import Session

from aggregator.allocation import allowance
from aggregator.budgets import energy_ledger
from aggregator.budgets.energy_ledger import Spent
from aggregator.storage.history import DAY_S, HOUR_S
from aggregator.storage.tables import Device
from protocol.costs.budget import Budget

KNOWN_AFTER_S: Final = HOUR_S
"""A shorter time says little about a day, because joining takes most of its energy."""


@dataclass(frozen=True, slots=True)
class Balance:
    """`known_s` is how much of the 24 hours the device's account covers. The charge is None without a gauge."""

    spent: Spent
    known_s: float
    budget: Budget
    charge_percent: int | None

    @property
    def used(self) -> float | None:
        """The share of a day's budget that is spent. None on mains power, and for a budget of 0."""
        if self.budget.is_mains or not self.budget.j_per_day:
            return None
        counted_j = self.spent.total_j if self.budget.includes_idle else self.spent.above_idle_j
        return counted_j / self.budget.j_per_day

    @property
    def battery_days(self) -> float | None:
        """How long a full battery lasts without charging. None unless the budget names one."""
        if self.known_s < KNOWN_AFTER_S:
            return None
        return self.budget.battery_days(self.spent.total_j * DAY_S / self.known_s)

    @property
    def days_left(self) -> float | None:
        if self.battery_days is None or self.charge_percent is None:
            return None
        return self.battery_days * self.charge_percent / 100


def balances(session: Session, devices: Collection[Device], now: float) -> dict[str, Balance]:
    """Return a balance for each of the devices, by id."""
    since = energy_ledger.today_since(now)
    spent = energy_ledger.spent_between(session, [device.id for device in devices], since, since + DAY_S)
    return {
        device.id: Balance(
            spent=spent[device.id],
            known_s=energy_ledger.known_s(device, since, now),
            budget=allowance.budget_of(device),
            charge_percent=device.report.charge_percent if device.report.has_battery else None,
        )
        for device in devices
    }
