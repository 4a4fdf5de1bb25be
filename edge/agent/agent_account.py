"""The agent's part of the device's account: its own processor time, its trainers', and the readings of its meter.

A meter cannot tell who drew the power. So work is always modelled, and whatever else the meter has measured counts as
idle. The sum is then what the meter says. A meter that covers only a part of the board can raise the modelled sum, but
never lowers it.
"""

import time
from collections.abc import Callable
from typing import Final, Self

from bitfleet.edge.measure.meters.base import Coverage, Meter, MeterError, Reading
from bitfleet.edge.system.account import SAVE_EVERY_S, Account
from bitfleet.edge.system.process_account import ProcessAccount
from bitfleet.edge.system.processor_time import Timesheet
from bitfleet.protocol.wire.messages import EnergySource
from bitfleet.protocol.wire.spending import Spending, Use

READ_EVERY_S: Final = SAVE_EVERY_S / 2
"""Each reading makes a meter take samples faster for a while."""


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
