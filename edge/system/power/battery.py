"""A device's battery: its settings, its gauge, and what was believed before the last restart."""

import time
from collections.abc import Callable
from typing import Final

from bitfleet.edge.settings.config import Config
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.budget import budget_in_force
from bitfleet.edge.system.power import gauges, halt, policy, stored
from bitfleet.edge.system.power.policy import Level, Supply, Trouble
from bitfleet.protocol.costs.boards import board_of

FILE: Final = "battery.json"
SAVE_EVERY_S: Final = 3600.0
"""Spares the card. A device that sleeps also saves once in each wake."""


def off_watts(config: Config) -> float:
    """Return the board's power between wakes."""
    return config.off_w or (halt.load() or halt.Halt()).off_w


def supply_of(config: Config) -> Supply:
    board = board_of(processor(), config.idle_w)
    budget = budget_in_force(config.state_dir, config.own_budget)
    return Supply(
        budget=None if budget.is_mains or not budget.j_per_day else budget,
        reserve_percent=config.min_battery_percent,
        sleep_s=config.sleep_s,
        sync_s=config.sync_s,
        wake_j=config.wake_j or policy.wake_j(board),
        sync_j=policy.sync_j(board),
        off_w=off_watts(config),
    )


class Battery:
    """Call `look` before asking anything else. Without `saves`, it never writes to the state folder.

    Attributes:
        level: None if the device has no battery.
        share: that of its budget which the device may spend, as one of `policy.SHARES`.
    """

    def __init__(self, config: Config, clock: Callable[[], float] = time.time, *, saves: bool = True) -> None:
        self._config = config
        self._clock = clock
        self._saves = saves
        self._saved_at: float | None = None
        self._error = ""
        self._is_ignored = config.battery == "none" and not config.battery_command
        self.supply = supply_of(config)
        self.level = None if self._is_ignored else stored.load(config.state_dir / FILE, Level)
        self.share = policy.stepped(policy.share(self.supply, self.percent), 1.0)

    def look(self) -> None:
        self.supply = supply_of(self._config)
        if self._is_ignored:
            return
        try:
            reading = gauges.read(self._config.battery, self._config.battery_command)
        except gauges.GaugeError as error:
            reading = None
            self._error = str(error)
        else:
            self._error = 'the kernel no longer reports a battery; if it is gone for good, set battery = "none"'
            if reading is None and self.level is None:
                return
        now = self._clock()
        self.level = policy.observed(self.level, reading, now)
        self.share = policy.stepped(policy.share(self.supply, self.percent), self.share)
        if self._saves and (self._saved_at is None or abs(now - self._saved_at) >= SAVE_EVERY_S):
            self._saved_at = now
            stored.save(self._config.state_dir / FILE, self.level)

    @property
    def percent(self) -> float | None:
        """The charge that decisions are based on."""
        return None if self.level is None else self.level.usable_percent

    @property
    def next_sleep_s(self) -> float:
        """0 if the settings do not say that the device sleeps."""
        return policy.next_sleep_s(self.supply, self.percent) if self.supply.sleep_s else 0.0

    @property
    def is_low(self) -> bool:
        return policy.is_low(self.supply, self.percent)

    @property
    def problem(self) -> str:
        """Why the gauge is not believed, or an empty string."""
        trouble = Trouble.NONE if self.level is None else self.level.trouble
        if trouble is Trouble.NONE:
            return ""
        why = self._error if trouble is Trouble.SILENT else "the gauge has not moved in three days of discharging"
        return f"battery: {why}; at most {policy.CAUTIOUS_PERCENT:.0f} % is assumed"
