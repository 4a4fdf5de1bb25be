"""A device's daily energy budget for rounds: training, sending updates and receiving models.

A device may declare a training budget, and an operator may override it. Without one, a device trains from what its
answers leave of its budget (`with_leftovers`), and without limit on mains power.

A device is eligible as long as its last 24 hours in the ledger (`aggregator.budgets.energy_ledger`) plus one typical
round fit within the budget.
"""

from collections import defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, replace
from math import fsum
from typing import Final, Self

from sqlalchemy import func, select

from bitfleet.aggregator.allocation import days
from bitfleet.aggregator.devices import training_budgets
from bitfleet.aggregator.settings.mains import MAINS_J_PER_DAY
from bitfleet.aggregator.storage import entries
from bitfleet.aggregator.storage.store import JobSession
from bitfleet.aggregator.storage.tables import Device, Energy, Round
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.messages import Purpose

DAY_S: Final = 86_400.0
COST_KNOWN_S: Final = 30 * DAY_S
"""How long the cost of a round is remembered. Models and settings change, so a device for which a round was too
expensive is tried again after it."""
AHEAD_S: Final = 3600.0
"""Rounds dated further in the future than this come from a wrong clock.

They are ignored, so as not to block devices.
"""
COUNTED: Final = (Purpose.TRAINING, Purpose.UP, Purpose.DOWN)
set_by_operators: Final = training_budgets


@dataclass(frozen=True, slots=True)
class Account:
    """A device's limit and energy, in joules.

    Attributes:
        limit_j: the daily limit.
        spent_j: in the last 24 hours.
        round_j: expected for one more round; 0 if unknown.
        until: when one more round fits again; 0 if it fits now, or never will.
        is_leftover: whether the limit is what the device's budget leaves, because it has no training budget.
        pass_j: what its last training took for a picture, scaled to the top rung; 0 if unknown.
        top_j: what an inference at the top rung takes on its processor; 0 if unknown.
    """

    limit_j: float
    spent_j: float = 0.0
    round_j: float = 0.0
    until: float = 0.0
    is_leftover: bool = False
    pass_j: float = 0.0
    top_j: float = 0.0

    @property
    def allows_a_round(self) -> bool:
        return self.limit_j > 0 and self.needed_j <= self.limit_j

    @property
    def needed_j(self) -> float:
        """The smallest limit that would allow one more round now."""
        return self.spent_j + self.round_j

    @classmethod
    def of(cls, limit_j: float, rounds: Collection[tuple[float, float]], now: float) -> Self:
        """Build the account from the device's rounds, given as (opening time, joules), oldest first."""
        today = [(opened_at, joules) for opened_at, joules in rounds if opened_at > now - DAY_S]
        usual = [joules for _, joules in today] or [joules for _, joules in rounds][-1:]
        round_j = fsum(usual) / len(usual) if usual else 0.0
        spent_j = left_j = fsum(joules for _, joules in today)
        until = 0.0
        if limit_j > 0 and round_j > limit_j:
            until = max(opened_at for opened_at, _ in rounds) + COST_KNOWN_S
        elif limit_j > 0:
            for opened_at, joules in today:
                if left_j + round_j <= limit_j:
                    break
                left_j = left_j - joules
                until = opened_at + DAY_S
        return cls(limit_j, spent_j, round_j, until)


def set_by_operator(session: JobSession, device: str) -> float | None:
    return entries.TRAINING_BUDGET_J.get(session, device)


def set_limit(session: JobSession, device: str, joules: float | None) -> None:
    """Set the operator's limit. None restores the device's own."""
    if joules is None:
        entries.TRAINING_BUDGET_J.delete(session, device)
    else:
        entries.TRAINING_BUDGET_J.put(session, joules, device)


def stated(device: Device) -> float:
    return device.info_or_blank.training_budget_j_per_day


def accounts(session: JobSession, devices: Iterable[Device], now: float) -> dict[str, Account]:
    """Return an account for each device that has a training budget."""
    operators = set_by_operators(session)
    limits = {device.id: operators.get(device.id, stated(device) or MAINS_J_PER_DAY) for device in devices}
    return _accounts(session, {name: limit_j for name, limit_j in limits.items() if limit_j < MAINS_J_PER_DAY}, now)


def with_leftovers(session: JobSession, devices: Collection[Device], now: float) -> dict[str, Account]:
    """Like `accounts`, but also for the devices that have only a budget for everything."""
    operators = set_by_operators(session)
    left = {each.id: days.spare_j(each) for each in devices if each.id not in operators and not stated(each)}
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
