"""What a battery's charge allows. All functions are pure, so that a simulation runs the same policy as a device.

A day may spend a seventh of the charge above the reserve, as if no sun would come, and never more than the budget.
"""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final

from bitfleet.edge.settings.camera import SENSOR_W, WARM_UP_S
from bitfleet.edge.system.power.gauges import Reading
from bitfleet.protocol.costs.boards import Board
from bitfleet.protocol.costs.budget import DAY_S, J_PER_WH, Budget

HORIZON_DAYS: Final = 7
FALLING_PERCENT: Final = 40.0
"""If the battery's size is unknown, spending falls over this range above the reserve."""
SURPLUS_PERCENT: Final = 90.0
"""Above this, a panel's energy would soon be lost."""
CAUTIOUS_PERCENT: Final = 40.0
"""The most that is assumed while the gauge fails."""
RISE_PERCENT_PER_S: Final = 1 / 60
"""No charger is much faster, so a larger rise is believed only gradually. A fall is believed immediately."""
RISE_SPAN_S: Final = 600.0
"""One reading counts for at most this long, so that neither a long sleep nor a clock's jump makes a surplus."""
STUCK_S: Final = 3 * DAY_S
"""A large battery under a device that wakes once an hour loses 1 % in less than this."""
LONGEST_SLEEP_S: Final = 3600.0
"""A low charge never makes a device sleep longer. The reserve pays for these wakes."""
SHARES: Final = (1.0, 0.5, 0.25, 0.1, 0.01)
"""The steps in which the aggregator hears of the charge. Each may cost the download of another model."""
MARGIN: Final = 1.2
"""A share rises only once the charge allows this much more, so that it does not change back and forth."""

WAKE_S: Final = 35.0
SYNC_S: Final = 20.0
"""Assumed: how long a board and one core are on to boot, answer and halt, and how much longer to synchronize."""
SENSOR_J: Final = SENSOR_W * WARM_UP_S
OFF_W: Final = 0.015
"""The 3 mA of a Raspberry Pi 5 that waits for its alarm, with `POWER_OFF_ON_HALT=1`."""


class Trouble(Enum):
    """Why a gauge is not believed."""

    NONE = auto()
    SILENT = auto()
    STUCK = auto()


@dataclass(frozen=True, slots=True)
class Level:
    """What is believed about the battery.

    Attributes:
        gauge_percent: the gauge's last answer, which has been the same for `same_s` of discharging.
        at: the Unix time of the last attempt to read it.
    """

    percent: float
    gauge_percent: float
    at: float
    same_s: float = 0.0
    is_charging: bool = False
    is_silent: bool = False

    @property
    def trouble(self) -> Trouble:
        if self.is_silent:
            return Trouble.SILENT
        return Trouble.STUCK if self.same_s >= STUCK_S else Trouble.NONE

    @property
    def usable_percent(self) -> float:
        return self.percent if self.trouble is Trouble.NONE else min(self.percent, CAUTIOUS_PERCENT)


def observed(before: Level | None, reading: Reading | None, now: float) -> Level:
    """Return the level after an attempt to read the gauge. `reading` is None if that failed."""
    if reading is None:
        return replace(before or Level(CAUTIOUS_PERCENT, -1.0, now), at=now, is_charging=False, is_silent=True)
    if before is None or before.gauge_percent < 0:
        return Level(reading.percent, reading.percent, now, is_charging=reading.is_charging)
    passed_s = abs(now - before.at)
    highest = before.percent + RISE_PERCENT_PER_S * min(passed_s, RISE_SPAN_S)
    is_same = reading.is_discharging and reading.percent == before.gauge_percent
    same_s = before.same_s + min(passed_s, DAY_S) if is_same else 0.0
    return Level(min(reading.percent, highest), reading.percent, now, same_s, reading.is_charging)


@dataclass(frozen=True, slots=True)
class Supply:
    """A device's settings for power.

    Attributes:
        budget: None if it has none.
        sleep_s: the shortest time between two wakes; 0 if it does not sleep.
        wake_j: what a wake costs the whole board, and `sync_j` what synchronizing adds every `sync_s`.
        off_w: the board's power between wakes.
    """

    budget: Budget | None = None
    reserve_percent: float = 20.0
    sleep_s: float = 0.0
    sync_s: float = 3600.0
    wake_j: float = 0.0
    sync_j: float = 0.0
    off_w: float = OFF_W

    @property
    def saves_energy(self) -> bool:
        return self.budget is not None or self.sleep_s > 0


def wake_j(board: Board) -> float:
    return WAKE_S * (board.idle_w + board.core_w) + SENSOR_J


def sync_j(board: Board) -> float:
    return SYNC_S * (board.idle_w + board.core_w)


def share(supply: Supply, percent: float | None) -> float:
    """Return the share of its budget, or of its fastest pace, that a device may spend. None means no battery."""
    if percent is None:
        return 1.0
    spare_percent = max(0.0, percent - supply.reserve_percent)
    if supply.budget is None or not supply.budget.battery_wh:
        return min(1.0, spare_percent / FALLING_PERCENT)
    spare_j = supply.budget.battery_wh * J_PER_WH * spare_percent / 100
    return min(1.0, spare_j / HORIZON_DAYS / supply.budget.j_per_day)


def stepped(exact: float, before: float) -> float:
    """Round a share down to one of `SHARES`. `before` is the last result."""
    fitting = (step for step in SHARES if exact >= min(1.0, step if step <= before else MARGIN * step))
    return next(fitting, SHARES[-1])


def next_sleep_s(supply: Supply, percent: float | None) -> float:
    """Return how long to sleep now."""
    return min(_sleep_s(supply, share(supply, percent)), max(LONGEST_SLEEP_S, _sleep_s(supply, 1.0)))


def _sleep_s(supply: Supply, spent_share: float) -> float:
    if supply.budget is None or not supply.budget.includes_idle:
        return supply.sleep_s / max(spent_share, supply.sleep_s / DAY_S) if supply.sleep_s else 0.0
    watts = spent_share * supply.budget.j_per_day / DAY_S - supply.off_w
    if watts <= 0:
        return DAY_S
    sleep_s = (supply.wake_j + supply.sync_j) / watts
    if sleep_s < supply.sync_s:  # not every wake synchronizes
        sleep_s = supply.wake_j / (watts - supply.sync_j / supply.sync_s)
    return min(DAY_S, max(supply.sleep_s, sleep_s))


def is_low(supply: Supply, percent: float | None) -> bool:
    return percent is not None and percent < supply.reserve_percent


def may_train(supply: Supply, percent: float | None) -> bool:
    """A device that saves energy starts training only on surplus, and any other above its reserve."""
    if percent is not None and supply.saves_energy and percent < SURPLUS_PERCENT:
        return False
    return not is_low(supply, percent)
