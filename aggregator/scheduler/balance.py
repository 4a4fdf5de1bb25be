"""How much of its budget a device has used, as every screen shows it, and how long its battery lasts."""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from typing import Final, NamedTuple, Self

from bitfleet.aggregator.devices import training_budgets
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.trainers import cost
from bitfleet.aggregator.scheduler import energy_ledger
from bitfleet.aggregator.scheduler.energy_ledger import Spent
from bitfleet.aggregator.storage.history import DAY_S, HOUR_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device
from bitfleet.protocol.costs.budget import Budget

KNOWN_AFTER_S: Final = HOUR_S
"""A shorter time says little about a day, because joining takes most of its energy."""
FRESH_S: Final = HOUR_S
"""How long a device's own figure is shown, after two of its announced absences."""


class Reading(NamedTuple):
    """What "used" depends on. `kept` and `used_j` are from the `BudgetUse` that arrived at `received_at`."""

    name: str
    budget: Budget
    keeps_budget: bool
    kept: str
    used_j: float
    received_at: float
    sync_s: float
    own_training_j: float | None

    @classmethod
    def of(cls, device: Device) -> Self:
        use = device.report.use
        return cls(
            name=device.id,
            budget=budgets.budget_of(device),
            keeps_budget=budgets.keeps_budget(device),
            kept=use.budget,
            used_j=use.used_j,
            received_at=device.report.received_at,
            sync_s=device.info_or_blank.sync_s,
            own_training_j=cost.stated_training_j(device),
        )

    def is_current(self, now: float) -> bool:
        return self.kept == str(self.budget) and self.is_fresh(now)

    def is_fresh(self, now: float) -> bool:
        return now - self.received_at <= FRESH_S + 2 * self.sync_s


def used_joules(session: JobSession, readings: Iterable[Reading], now: float) -> dict[str, float]:
    """Return what counts against each budget, where that is known: the device's figure, or an older agent's ledger."""
    limited = [each for each in readings if not each.budget.is_mains]
    older = [each for each in limited if not each.keeps_budget]
    own_j = {each.name: each.used_j for each in limited if each.keeps_budget and each.is_current(now)}
    spent = counted(session, older, energy_ledger.today_since(now))
    return own_j | {name: each.total_j for name, each in spent.items()}


def counted(session: JobSession, readings: Collection[Reading], since: float) -> dict[str, Spent]:
    """Return the uses in a day of the ledger that count against each budget."""
    if not readings:
        return {}
    spent = energy_ledger.spent_between(session, [each.name for each in readings], since, since + DAY_S)
    separate = training_budgets(session)
    for each in readings:
        if not each.budget.includes_idle:
            spent[each.name] = replace(spent[each.name], idle_j=0.0)
        if each.own_training_j or each.name in separate:
            spent[each.name] = replace(spent[each.name], training_j=0.0)
    return spent


def used_per_day(session: JobSession, devices: Iterable[Device], now: float) -> dict[str, float]:
    """Return the total of each device's used day, where that is known. An older agent reports only its rounds."""
    readings = [(each, Reading.of(each)) for each in devices]
    found = used_joules(session, (reading for _, reading in readings if not reading.keeps_budget), now)
    for device, reading in readings:
        if reading.keeps_budget and reading.is_fresh(now) and (day := budgets.used_day(device)):
            found[device.id] = day.total_j
    return found


def used_shares(session: JobSession, devices: Iterable[Device], now: float) -> dict[str, float]:
    """Return how fast each device spends: 1 is the rate of its budget. Not if that is unknown, or the budget is 0."""
    rows = list(devices)
    return shares_of(rows, used_per_day(session, rows, now))


def shares_of(devices: Iterable[Device], used_j: Mapping[str, float]) -> dict[str, float]:
    limits = ((each.id, budgets.budget_of(each)) for each in devices if each.id in used_j)
    return {name: used_j[name] / each.j_per_day for name, each in limits if each.j_per_day and not each.is_mains}


@dataclass(frozen=True, slots=True)
class Balance:
    """`known_s` is how much of the 24 hours the device's account covers. The charge is None without a gauge."""

    spent: Spent
    known_s: float
    budget: Budget
    charge_percent: int | None
    used: float | None = None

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


def balances(session: JobSession, devices: Collection[Device], now: float) -> dict[str, Balance]:
    """Return a balance for each of the devices, by id."""
    since = energy_ledger.today_since(now)
    spent = energy_ledger.spent_between(session, [device.id for device in devices], since, since + DAY_S)
    used = used_shares(session, devices, now)
    return {
        device.id: Balance(
            spent=spent[device.id],
            known_s=energy_ledger.known_s(device, since, now),
            budget=budgets.budget_of(device),
            charge_percent=device.report.charge_percent if device.report.has_battery else None,
            used=used.get(device.id),
        )
        for device in devices
    }
