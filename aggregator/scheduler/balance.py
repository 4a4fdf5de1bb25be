"""How much of its budgets a device, or the fleet, has used and has left."""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from math import inf
from typing import Final, NamedTuple, Self

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.devices import training_budgets
from bitfleet.aggregator.planner import budgets, round_cost
from bitfleet.aggregator.planner.round_cost import COST_KNOWN_S, Account, stated_training_j
from bitfleet.aggregator.planner.rungs.reasons import FLEET_ENERGY
from bitfleet.aggregator.scheduler import energy_ledger
from bitfleet.aggregator.scheduler.energy_ledger import Spent, spent_by_job
from bitfleet.aggregator.storage import columns, entries
from bitfleet.aggregator.storage.history import DAY_S, HOUR_S
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Energy, Round
from bitfleet.common.number_formats import span
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY, Budget
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.messages import Purpose, Status

# --- the whole budget, as every screen shows it, and how long a battery lasts ---

KNOWN_AFTER_S: Final = HOUR_S
"""A shorter time says little about a day, because joining takes most of its energy."""
FRESH_S: Final = HOUR_S
"""How long a device's own figure is shown, after two of its announced absences."""
RECENT_S: Final = 120.0
"""A report of this age still describes the present."""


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
            own_training_j=round_cost.stated_training_j(device),
        )

    def is_current(self, now: float) -> bool:
        return self.kept == str(self.budget) and self.is_fresh(now)

    def is_fresh(self, now: float) -> bool:
        return now - self.received_at <= FRESH_S + 2 * self.sync_s


def used_joules(session: JobSession, readings: Iterable[Reading], now: float) -> dict[str, float]:
    """Return what counts against each budget, where that is known: the device's figure, or else the ledger's."""
    limited = [each for each in readings if not each.budget.is_mains]
    unenforced = [each for each in limited if not each.keeps_budget]
    own_j = {each.name: each.used_j for each in limited if each.keeps_budget and each.is_current(now)}
    spent = counted(session, unenforced, energy_ledger.today_since(now))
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
    """Return the total of each device's used day, where that is known. Without `keeps-budget`, only rounds count."""
    readings = [(each, Reading.of(each)) for each in devices]
    found = used_joules(session, (reading for _, reading in readings if not reading.keeps_budget), now)
    for device, reading in readings:
        if reading.keeps_budget and reading.is_fresh(now) and (day := budgets.used_day(device)):
            found[device.id] = day.total_j
    return found


def used_period(device: Device, now: float) -> str:
    """Say which time a device's used day is from: `the last 3 h`, or `55 s that ended 4 min ago`."""
    if not budgets.keeps_budget(device):
        return "the last 24 h"  # of the ledger
    report = device.report
    recent_s = report.recent_spending.seconds
    length = span(min(DAY_S, recent_s if recent_s >= budgets.SHORTEST_S else report.use.seconds))
    age_s = now - report.account_at
    if device.status == Status.OFFLINE or age_s > RECENT_S:
        return f"{length} that ended {span(age_s)} ago"
    return f"the last {length}"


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


# --- the daily energy for rounds: training, sending updates and receiving models ---
# A device may declare a training budget, and an operator may override it. Without one, a device trains from what its
# answers leave of its budget (`with_leftovers`), and without limit on mains power.
#
# A device is eligible as long as its last 24 hours in the ledger (`aggregator.scheduler.energy_ledger`) plus one
# typical round fit within the budget.

AHEAD_S: Final = 3600.0
"""Rounds dated further in the future than this come from a wrong clock.

They are ignored, so as not to block devices.
"""
ROUND_PURPOSES: Final = (Purpose.TRAINING, Purpose.UP, Purpose.DOWN)


def training_limit_j(session: JobSession, device: str) -> float | None:
    return entries.TRAINING_BUDGET_J.get(session, device)


def set_training_limit(session: JobSession, device: str, joules: float | None) -> None:
    """Set the operator's limit. None restores the device's own."""
    if joules is None:
        entries.TRAINING_BUDGET_J.delete(session, device)
    else:
        entries.TRAINING_BUDGET_J.put(session, joules, device)


def training_accounts(session: JobSession, devices: Iterable[Device], now: float) -> dict[str, Account]:
    """Return an account for each device that has a training budget."""
    operators = training_budgets(session)
    limits = {device.id: operators.get(device.id, stated_training_j(device) or MAINS_J_PER_DAY) for device in devices}
    return _read_accounts(
        session, {name: limit_j for name, limit_j in limits.items() if limit_j < MAINS_J_PER_DAY}, now
    )


def with_leftovers(session: JobSession, devices: Collection[Device], now: float) -> dict[str, Account]:
    """Like `training_accounts`, but also for the devices that have only a budget for everything."""
    operators = training_budgets(session)
    left = {
        each.id: budgets.spare_j(each) for each in devices if each.id not in operators and not stated_training_j(each)
    }
    found = _read_accounts(session, {name: left_j for name, left_j in left.items() if left_j is not None}, now)
    return {name: replace(each, is_leftover=True) for name, each in found.items()} | training_accounts(
        session, devices, now
    )


def _read_accounts(session: JobSession, limits: Mapping[str, float], now: float) -> dict[str, Account]:
    if not limits:
        return {}
    spent = (
        select(Energy.device, Round.opened_at, func.sum(Energy.energy_mj))
        .join(Round, (Round.job == Energy.job) & (Round.number == Energy.round))
        .where(
            Energy.device.in_(list(limits)), Energy.purpose.in_(ROUND_PURPOSES), Round.opened_at > now - COST_KNOWN_S
        )
        .where(Round.opened_at <= now + AHEAD_S)
        .group_by(Energy.device, Round.number, Round.opened_at)
        .order_by(Round.opened_at)
    )
    rounds = defaultdict[str, list[tuple[float, float]]](list)
    for name, opened_at, energy_mj in session.execute(spent):
        rounds[name].append((opened_at, energy_mj / MJ_PER_J))
    return {name: Account.of(limit_j, rounds[name], now) for name, limit_j in limits.items()}


def fleet_left_j(session: JobSession, context: JobContext) -> float:
    """Return what `fleet_j_per_day` leaves today, after the devices here and at leaves. Infinity without a limit."""
    if not context.job.fleet_j_per_day:
        return inf
    at_leaves_j = sum(each.committed_j for each in context.leaf_ladders(online=False).values())
    return max(0.0, context.job.fleet_j_per_day - committed_j(session, context) - at_leaves_j)


def committed_j(session: JobSession, context: JobContext) -> float:
    """Return what this aggregator's devices have spent in the last 24 hours, with at least their planned answers."""
    spent = spent_by_job(session, context.name, context.fleet.clock())
    planned = select(func.sum(columns.planned_use(FLEET_ENERGY))).where(devices.belongs(session))
    planned_j = float(session.scalar(planned) or 0.0)
    return spent.above_idle_j + max(0.0, planned_j - spent.answers_j)
