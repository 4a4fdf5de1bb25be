"""Adds all the processor time of one of our programs to the device's account, at the board's power for a busy core."""

import os
import threading
import time
from typing import Final, Self

from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.processor_time import Timesheet, total_cpu_s
from bitfleet.protocol.wire.spending import Use

SETTLE_EVERY_S: Final = 10.0
"""Asking the kernel takes about a millisecond."""
_SETTLED: Final = "BITFLEET_SETTLED"
"""The process id and the seconds that are in the account. An agent that executes its successor keeps both."""


def _settled_before_s() -> float:
    if threading.current_thread() is not threading.main_thread():
        return total_cpu_s()  # we run inside another program, whose past is not ours
    pid, _, settled_s = os.environ.get(_SETTLED, "").partition(" ")
    return float(settled_s) if pid == str(os.getpid()) else 0.0


class ProcessAccount:
    """Call `tick` regularly from one thread. Leaving the context settles and saves.

    Time on the `timesheet` goes to its use. All other time since the process started goes to `rest`.
    """

    def __init__(self, account: Account, timesheet: Timesheet, rest: Use = Use.OVERHEAD) -> None:
        self.account = account
        self.timesheet = timesheet
        self.rest = rest
        self._settled_s = _settled_before_s()
        self._has_settled = False
        self._due_s = time.monotonic() + SETTLE_EVERY_S

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.settle()
        self.account.save()
        os.environ[_SETTLED] = f"{os.getpid()} {self._settled_s}"

    def tick(self) -> None:
        if time.monotonic() >= self._due_s:
            self.settle()

    def settle(self) -> None:
        """Bring the account up to date."""
        self._due_s = time.monotonic() + SETTLE_EVERY_S
        self._has_settled = True
        entries = self.timesheet.take()
        total_s = total_cpu_s()
        for use, cpu_s, pictures in [*entries, (self.rest, total_s, 0)]:
            unsettled_s = max(0.0, total_s - self._settled_s)  # a part may have gone to `rest` while the work ran
            self._add(use, min(cpu_s, unsettled_s), pictures)

    def set_setting_up(self, *, active: bool) -> None:
        """Begin or end work that is needed only once, and does not count against the budget."""
        if active != self.account.is_setting_up:
            if not active or self._has_settled:  # starting the process is a part of a setup that it begins with
                self.settle()
            self.account.is_setting_up = active

    def _add(self, use: Use, cpu_s: float, pictures: int) -> None:
        self._settled_s += cpu_s
        self.account.add(use, work_mj(cpu_s), pictures=pictures)
