"""The agent's part of the device's account: what it spends, the limit, and what the policy needs to know of both.

The agent adds its own processor time, its trainers', and the readings of its meter. A meter cannot tell who drew the
power. So work is always modelled, and whatever else the meter has measured counts as idle. The sum is then what the
meter says. A meter that covers only a part of the board can raise the modelled sum, but never lowers it.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from math import inf
from typing import Final, Self

from bitfleet.edge.agent.policy import Energy
from bitfleet.edge.agent.power import Power
from bitfleet.edge.measure.meters.base import Coverage, Meter, MeterError, Reading
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal
from bitfleet.edge.system.account import SAVE_EVERY_S, Account, limit_of
from bitfleet.edge.system.budget import budget_in_force, write_offered
from bitfleet.edge.system.processor_time import ProcessAccount, Timesheet
from bitfleet.protocol.costs.budget import Budget
from bitfleet.protocol.costs.energy import MJ_PER_J
from bitfleet.protocol.wire.messages import EnergySource, ModelOffer
from bitfleet.protocol.wire.spending import Spending, Use

READ_EVERY_S: Final = SAVE_EVERY_S / 2
"""Each reading makes a meter take samples faster for a while."""
WORKING_S: Final = 0.5
WAITING_S: Final = 60.0
"""How often the account is read. That takes about a millisecond."""
LIMIT_S: Final = 120.0
"""How often the limit follows the battery's charge and the idle power."""
_BYTES_PER_MB: Final = 1e6


class AgentAccount(ProcessAccount):
    """`meter` must include the board's idle power."""

    def __init__(self, account: Account, meter: Meter, monotonic: Callable[[], float] = time.monotonic) -> None:
        super().__init__(account, Timesheet())
        self._meter = meter
        self._monotonic = monotonic
        self._reading: Reading | None = None
        self._read_due_s = 0.0
        self._read_at_s = 0.0
        self._explained_mj = 0.0
        """What the modelled uses would add up to if they explained all that the meter has measured."""

    def __enter__(self) -> Self:
        self.settle()
        self.account.save()  # from now on, other processes leave idle power to a meter of the whole board
        return self

    def __exit__(self, *error: object) -> None:
        self._read_due_s = 0.0
        super().__exit__(*error)

    def totals(self) -> Spending:
        self.settle()
        return self.account.totals()

    def settle(self) -> None:
        super().settle()
        is_measured = self._meter.description.source is EnergySource.MEASURED
        if is_measured and self._monotonic() >= self._read_due_s:
            self._read_due_s = self._monotonic() + READ_EVERY_S
            self._read_meter()

    def _read_meter(self) -> None:
        before = self._reading
        try:
            self._reading = self._meter.read()
        except MeterError:
            self._reading = None
            return
        now_s = self._monotonic()
        coverage = self._meter.description.coverage
        modelled_mj = self._modelled_mj()
        if before is None or before.holes != self._reading.holes:
            self._explained_mj = modelled_mj
        else:
            self._explained_mj += coverage.board_mj(self._reading.total_mj - before.total_mj, now_s - self._read_at_s)
        self._read_at_s = now_s
        idle_mj = max(0.0, self._explained_mj - modelled_mj)
        if coverage is Coverage.PART:
            self._explained_mj = modelled_mj + idle_mj
            self.account.add(Use.IDLE, idle_mj)
        else:
            self._explained_mj -= idle_mj  # work that another process saves late is taken from the next readings
            self.account.add(Use.MEASURED_IDLE, idle_mj)

    def _modelled_mj(self) -> float:
        totals = self.account.totals()
        if self._meter.description.coverage is Coverage.PART:
            return totals.above_idle_mj + totals.idle_mj
        return totals.above_idle_mj


class Budgeting:
    """Runs in the agent's thread. `energy` is as of the last `advance`."""

    def __init__(self, config: Config, journal: Journal, account: AgentAccount, power: Power) -> None:
        self._config = config
        self._journal = journal
        self._process = account
        self._account = account.account
        self._power = power
        self._counted_bytes = journal.record.sent_bytes, journal.record.received_bytes
        self._read_s = -inf
        self._limited_s = -inf
        self._is_on_mains = False
        self.energy = Energy()
        self.advance()

    def on_offer(self, offer: ModelOffer) -> bool:
        """Store the operator's budgets, and return whether they have changed. Raises OSError."""
        self._journal.note(sent_j_per_mb=offer.sent_j_per_mb, received_j_per_mb=offer.received_j_per_mb)
        has_changed = write_offered(self._config.state_dir, offer.budget)
        if offer.training_budget != self._journal.record.training_budget:
            self._journal.change(training_budget=offer.training_budget)
            has_changed = True
        if has_changed:
            self._limited_s = -inf
            self.advance()
        return has_changed

    def book(self, use: Use, sent_bytes: int, received_bytes: int, *, is_setup: bool) -> None:
        """Say what the agent works on from now on. The bytes are running totals."""
        record = self._journal.record
        sent_before, received_before = self._counted_bytes
        if self.energy.credit is not None and (sent_bytes, received_bytes) != self._counted_bytes:
            sent_j = record.sent_j_per_mb * (sent_bytes - sent_before) / _BYTES_PER_MB
            received_j = record.received_j_per_mb * (received_bytes - received_before) / _BYTES_PER_MB
            self._account.charge_radio(self._process.rest, MJ_PER_J * (sent_j + received_j))
        self._counted_bytes = sent_bytes, received_bytes
        if use is not self._process.rest:
            self._process.settle()
            self._process.rest = use
            self._read_s = -inf
        self._process.set_setting_up(active=is_setup)

    def advance(self) -> bool:
        """Read the account if that is due. Returns whether the birth message has changed."""
        now_s = time.monotonic()
        before = self.energy
        is_limited = before.credit is not None or before.training_budget_j is not None
        interval_s = WAITING_S if self._process.rest is Use.OVERHEAD else WORKING_S
        if now_s >= self._limited_s + LIMIT_S:
            self._limited_s = now_s
            self._set_limit()
            self._read(now_s)
        elif is_limited and now_s >= self._read_s + interval_s:
            self._read(now_s)
        return self.energy.is_lacking != before.is_lacking

    def _set_limit(self) -> None:
        self._process.settle()
        battery = self._power.battery
        training_j = self._training_budget_j()
        limit = limit_of(
            budget_in_force(self._config.state_dir, self._config.own_budget),
            self._account.today(),
            share=battery.share,
            sleep_s=self._power.sync_s if self._power.is_once else 0.0,
            off_w=battery.supply.off_w,
            covers_training=training_j is None,
            idle_w=self._config.idle_w,
        )
        if limit is not None or not self._is_on_mains:  # only once, since a camera may have a budget of its own
            self._account.keep(limit)
        self._is_on_mains = limit is None
        self.energy = replace(self.energy, training_budget_j=training_j, sleeps=bool(self._power.sync_s))

    def _training_budget_j(self) -> float | None:
        try:
            return Budget.parse(self._journal.record.training_budget).j_per_day
        except ValueError:
            return self._config.training_budget_j_per_day or None

    def _read(self, now_s: float) -> None:
        self._read_s = now_s
        self._process.settle()
        self.energy = self.energy.with_credit(self._account.credit())
        if self.energy.training_budget_j is not None:
            self.energy = replace(self.energy, trained_j=self._account.today().training_mj / MJ_PER_J)
