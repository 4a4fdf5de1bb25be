"""Sets the device's limit where no agent does: outside a fleet, and for a budget that only the camera was given."""

from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.storage.files import CAMERA_FOLDER, MEMBERSHIP_FILE
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.board import read_optional
from bitfleet.edge.system.budget import limit_of, read_offered
from bitfleet.edge.system.credit import Limit
from bitfleet.protocol.costs.budget import Budget

if TYPE_CHECKING:
    from bitfleet.edge.system.power.supply import Battery

OWN_FILE: Final = f"{CAMERA_FOLDER}/own-budget"
"""The budget that the camera has put into the account, so that a later start can take it out again."""
RENEW_S: Final = 300.0
"""A battery's charge and the idle power change slowly."""


class OwnLimit:
    """Call `apply` regularly. `battery` has the settings of the device's gauge, by their names in `Config`."""

    def __init__(
        self, state_dir: Path, budget: Budget, battery: Mapping[str, Any] | None = None, sleep_s: float = 0.0
    ) -> None:
        self._state_dir = state_dir
        self._membership = state_dir / MEMBERSHIP_FILE
        self._budget = budget
        self._sleep_s = sleep_s
        self._battery = _battery(state_dir, budget, battery) if battery and not budget.is_mains else None
        self._applied_to = (False, "")
        self._due_s = -inf

    def apply(self, account: Account, now_s: float) -> None:
        has_fleet = self._membership.exists()
        offered = read_offered(self._state_dir) if has_fleet and not self._budget.is_mains else ""
        if (has_fleet, offered) == self._applied_to and now_s < self._due_s:
            return
        self._applied_to = (has_fleet, offered)
        self._due_s = now_s + RENEW_S
        limit = None if offered else self._limit(account)
        own = str(limit.budget) if limit else ""
        former = read_optional(self._state_dir / OWN_FILE)
        credit = account.credit()
        is_left_over = former not in {own, offered} and credit is not None and str(credit.limit.budget) == former
        account.keep(limit, overrides=is_left_over or not has_fleet)
        if own != former:
            with suppress(OSError):
                write_atomic(self._state_dir / OWN_FILE, own.encode())

    def _limit(self, account: Account) -> Limit | None:
        battery = self._battery
        limit = partial(limit_of, self._budget, account.today(), sleep_s=self._sleep_s, idle_w=account.stated_idle_w())
        if battery is None:
            return limit()
        battery.look()
        return limit(share=battery.share, off_w=battery.supply.off_w)


def _battery(state_dir: Path, budget: Budget, settings: Mapping[str, Any]) -> "Battery":
    from bitfleet.edge.settings.config import Config  # noqa: PLC0415 (a camera on mains power saves the memory)
    from bitfleet.edge.system.power.supply import Battery  # noqa: PLC0415

    return Battery(Config(state_dir, "", budget=budget, **settings), saves=False)
