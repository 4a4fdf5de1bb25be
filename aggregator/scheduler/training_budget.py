"""The daily energy of a device, and of the fleet, for rounds: training, sending updates and receiving models.

A device may declare a training budget, and an operator may override it. Without one, a device trains from what its
answers leave of its budget (`with_leftovers`), and without limit on mains power.

A device is eligible as long as its last 24 hours in the ledger (`aggregator.scheduler.energy_ledger`) plus one typical
round fit within the budget.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from math import inf
from typing import Final

from sqlalchemy import func, select

from bitfleet.aggregator import devices
from bitfleet.aggregator.context import JobContext
from bitfleet.aggregator.devices import training_budgets
from bitfleet.aggregator.planner import budgets
from bitfleet.aggregator.planner.rungs.reasons import FLEET_ENERGY
from bitfleet.aggregator.planner.trainers.cost import COST_KNOWN_S, Account, stated_training_j
from bitfleet.aggregator.scheduler.energy_ledger import spent_by_job
from bitfleet.aggregator.storage import columns, entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Energy, Round
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.messages import Purpose

AHEAD_S: Final = 3600.0
"""Rounds dated further in the future than this come from a wrong clock.

They are ignored, so as not to block devices.
"""
COUNTED: Final = (Purpose.TRAINING, Purpose.UP, Purpose.DOWN)


def set_by_operator(session: JobSession, device: str) -> float | None:
    return entries.TRAINING_BUDGET_J.get(session, device)


def set_limit(session: JobSession, device: str, joules: float | None) -> None:
    """Set the operator's limit. None restores the device's own."""
    if joules is None:
        entries.TRAINING_BUDGET_J.delete(session, device)
    else:
        entries.TRAINING_BUDGET_J.put(session, joules, device)


def accounts(session: JobSession, devices: Iterable[Device], now: float) -> dict[str, Account]:
    """Return an account for each device that has a training budget."""
    operators = training_budgets(session)
    limits = {device.id: operators.get(device.id, stated_training_j(device) or MAINS_J_PER_DAY) for device in devices}
    return _accounts(session, {name: limit_j for name, limit_j in limits.items() if limit_j < MAINS_J_PER_DAY}, now)


def with_leftovers(session: JobSession, devices: Collection[Device], now: float) -> dict[str, Account]:
    """Like `accounts`, but also for the devices that have only a budget for everything."""
    operators = training_budgets(session)
    left = {
        each.id: budgets.spare_j(each) for each in devices if each.id not in operators and not stated_training_j(each)
    }
    found = _accounts(session, {name: left_j for name, left_j in left.items() if left_j is not None}, now)
    return {name: replace(each, is_leftover=True) for name, each in found.items()} | accounts(session, devices, now)


def _accounts(session: JobSession, limits: Mapping[str, float], now: float) -> dict[str, Account]:
    if not limits:
        return {}
    spent = (
        select(Energy.device, Round.opened_at, func.sum(Energy.energy_mj))
        .join(Round, (Round.job == Energy.job) & (Round.number == Energy.round))
        .where(Energy.device.in_(list(limits)), Energy.purpose.in_(COUNTED), Round.opened_at > now - COST_KNOWN_S)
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
