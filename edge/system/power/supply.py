"""A device's power supply: what the board draws while it is off, its battery, and whether its budget can be kept."""

import json
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage import files
from bitfleet.edge.system.board import processor
from bitfleet.edge.system.budget import budget_in_force
from bitfleet.edge.system.power import gauges, policy
from bitfleet.edge.system.power.policy import OFF_W, Level, Supply, Trouble
from bitfleet.protocol.costs.boards import Board, board_of
from bitfleet.protocol.costs.budget import J_PER_WH, Budget, idle_j_per_day

# --- What switching off achieves on this board ---
# Only root can find out, so the sleeper publishes it at each boot.

HALT_FILE: Final = Path("/run/bitfleet-sleep/halt.json")
WASTEFUL_W: Final = 1.0
"""A board that draws more than this while asleep empties a large power bank in a few days."""


@dataclass(frozen=True, slots=True)
class Halt:
    """The board's power while it is off, unless it `stays_on`. `problem` tells the owner what to do about either."""

    off_w: float = OFF_W
    stays_on: bool = False
    problem: str = ""


def load_halt() -> Halt | None:
    """Return None if the sleeper is not running. Updates do not replace it, so it may have only the folder."""
    with suppress(OSError, ValueError, TypeError, KeyError):
        values = json.loads(HALT_FILE.read_bytes())
        return Halt(float(values["off_w"]), bool(values["stays_on"]), str(values["problem"]))
    return Halt() if HALT_FILE.parent.is_dir() else None


def save_halt(path: Path, halt: Halt) -> None:
    with suppress(OSError):
        write_atomic(path, json.dumps(asdict(halt)).encode(), mode=0o644)


def sleep_problem(config: Config) -> str:
    """Say why sleeping saves little or nothing, or return an empty string."""
    if not config.sleep_s:
        return ""
    found = load_halt() or Halt()
    if config.off_w > WASTEFUL_W and not found.problem:
        return f"it draws {config.off_w:g} W while asleep (off_w). Use an add-on that cuts the power"
    return found.problem


# --- The battery ---

BATTERY_FILE: Final = "battery.json"
SAVE_EVERY_S: Final = 3600.0
"""Spares the card. A device that sleeps also saves once in each wake."""


def off_watts(config: Config) -> float:
    """Return the board's power between wakes."""
    return config.off_w or (load_halt() or Halt()).off_w


def _supply_of(config: Config) -> Supply:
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
        self.supply = _supply_of(config)
        self.level = None if self._is_ignored else files.load_numbers(config.state_dir / BATTERY_FILE, Level)
        self.share = policy.stepped(policy.share(self.supply, self.percent), 1.0)

    def look(self) -> None:
        self.supply = _supply_of(self._config)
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
            files.save_numbers(self._config.state_dir / BATTERY_FILE, self.level)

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


# --- A budget that the board exceeds without doing any work ---
# Every command that takes a budget warns from here.

OWN_TIMER: Final = "switch the board off between wakes, and let a timer run the command with --once --sleep 600"
SLEEP_SETTING: Final = "switch the board off between wakes: sleep_s = 600, or --once --sleep 600 with your own timer"


@dataclass(frozen=True, slots=True)
class Shortfall:
    """Why a budget cannot be kept, and what would help."""

    detail: str
    advice: str

    def __str__(self) -> str:
        return f"{self.detail}. To fix that, {self.advice}"


def shortfall(
    budget: Budget, board: Board, name: str, *, off_w: float | None, wake_j: float, remedy: str
) -> Shortfall | None:
    """Compare a budget with the least that a board uses. `off_w` is None if it stays on, and then `remedy` helps."""
    if off_w is None:
        least_j = idle_j_per_day(board.idle_w)
        state = "while idle"
    else:
        least_j = idle_j_per_day(off_w) + (wake_j or policy.wake_j(board)) + policy.sync_j(board)
        state = f"with one wake and {off_w:g} W while asleep"
        remedy = "use an add-on that cuts the power (sleep_command, off_w)"
    if not budget.is_below_idle(least_j):
        return None
    detail = f"the budget of {budget} cannot be kept: {name} uses about {least_j / J_PER_WH:.3g} Wh a day {state}"
    if days := budget.battery_days(least_j):
        detail += f", so the battery lasts at most {days:.1f} days"
    return Shortfall(detail, f"raise the budget, or {remedy}")


def own_shortfall(config: Config, *, has_timer: bool) -> Shortfall | None:
    """Check the budget in force on this device. With `has_timer`, it may sleep without `bitfleet-sleep.service`."""
    found = load_halt()
    sleeps = has_timer if found is None else not found.stays_on
    short = shortfall(
        budget_in_force(config.state_dir, config.own_budget),
        board_of(processor(), config.idle_w),
        "this board",
        off_w=off_watts(config) if sleeps else None,
        wake_j=config.wake_j,
        remedy=OWN_TIMER if config.sleep_s else SLEEP_SETTING,
    )
    if short and found and found.problem:
        return Shortfall(short.detail, f"raise the budget, or solve this: {found.problem}")
    return short
