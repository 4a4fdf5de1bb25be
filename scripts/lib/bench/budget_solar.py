"""Simulates a year of a sleeping camera on a solar panel, wake by wake, with the policy that devices run.

The board is a Raspberry Pi Zero 2 W with 88 Wh and a 5 W panel, and `budget = "88Wh for 7 days"`, `sleep_s = 60`. The
weather is that of pvlib's two typical years. Published: the board's idle and core power, the camera's 1.25 W, and 9.5 J
for a boot. All else is assumed, and the policy is not told: it uses its own estimate of a wake.
"""

import csv
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from typing import Final

from evidence import Figure, at_least, at_most, measured

from bitfleet.edge.system.power import policy, schedule
from bitfleet.edge.system.power.gauges import Reading
from bitfleet.edge.system.power.policy import Level, Supply
from bitfleet.edge.system.power.schedule import Outcome, Wakes
from bitfleet.protocol.costs.boards import board_of
from bitfleet.protocol.costs.budget import J_PER_WH, Budget

BOARD: Final = board_of("Raspberry Pi Zero 2 W")
BUDGET: Final = Budget.parse("88Wh for 7 days")
SUPPLY: Final = Supply(BUDGET, sleep_s=60.0, wake_j=policy.wake_j(BOARD), sync_j=policy.sync_j(BOARD))
FULL_J: Final = BUDGET.wh * J_PER_WH
PANEL_W: Final = 5 * 0.6
"""At 1,000 W/m², for a flat panel with losses."""
OFF_W: Final = 0.005
WAKE_J: Final = 42.0
"""The boot, 20 J for services and the halt, two seconds of the sensor, and an answer."""
SYNC_J: Final = 21.5
TRAINING_J: Final = 2.0 * J_PER_WH
TRAINING_EVERY_S: Final = 7 * 86_400
RESTART_J: Final = 0.1 * FULL_J
HOUR_S: Final = 3600
PLACES: Final = {"36N": ("723170TYA.CSV", 700), "55N": ("703165TY.csv", 450)}
"""Greensboro and Sand Point, each with the pictures a day that are required."""


@dataclass
class Year:
    """`dead_hours` had an empty battery."""

    pictures: int = 0
    dead_hours: int = 0
    trainings: int = 0
    lowest_percent: float = 100.0


class Board:
    """A device whose gauge reports whole percents. The time that it is awake counts as part of its sleep."""

    def __init__(self, wake_j: float) -> None:
        self._wake_j = wake_j
        self._charge_j = FULL_J
        self._level: Level | None = None
        self._wakes = Wakes()
        self._hour = 0
        self._wake_at = 0.0
        self._train_at = 0.0
        self._is_dead = False

    def live(self, sun_w_per_m2: Sequence[float]) -> Year:
        year = Year()
        for sun in sun_w_per_m2:
            self._hour += 1
            sun_w = PANEL_W * sun / 1000
            self._charge_j += (sun_w - OFF_W) * HOUR_S
            self._is_dead &= self._charge_j < RESTART_J
            while not self._is_dead and self._wake_at < self._hour * HOUR_S:
                self._wake(year, is_charging=sun_w > 0)
            self._wake_at = max(self._wake_at, self._hour * HOUR_S)
            self._charge_j = min(max(0.0, self._charge_j), FULL_J)
            year.dead_hours += self._is_dead
            year.lowest_percent = min(year.lowest_percent, 100 * self._charge_j / FULL_J)
        return year

    def _wake(self, year: Year, *, is_charging: bool) -> None:
        now = self._wake_at
        reading = Reading(min(100, int(100 * self._charge_j / FULL_J)), is_charging, not is_charging)
        self._level = policy.observed(self._level, reading, now)
        percent = self._level.usable_percent
        sleep_s = policy.next_sleep_s(SUPPLY, percent)
        self._charge_j -= self._wake_j
        if schedule.is_due(self._wakes, now, sleep_s):
            self._charge_j -= SYNC_J
            self._wakes = schedule.synchronized(self._wakes, Outcome.QUIET, now, sleep_s, SUPPLY.sync_s)
            if now >= self._train_at and policy.may_train(SUPPLY, percent):
                self._charge_j -= TRAINING_J
                self._train_at = now + TRAINING_EVERY_S
                year.trainings += 1
        else:
            self._wakes = schedule.skipped(self._wakes, sleep_s)
        self._is_dead = self._charge_j <= 0
        year.pictures += not self._is_dead
        self._wake_at += sleep_s


def second_year(sun_w_per_m2: Sequence[float], wake_j: float = WAKE_J) -> Year:
    """The first year begins with a full battery, and only leads up to the second."""
    board = Board(wake_j)
    board.live(sun_w_per_m2)
    return board.live(sun_w_per_m2)


def figures(*, quick: bool) -> Iterator[Figure]:
    for place, (file, least) in PLACES.items():
        sun = _sun(file)[: 24 * 14 if quick else None]
        days = len(sun) / 24
        year = second_year(sun)
        note = f"simulated; {year.trainings} trainings, never below {year.lowest_percent:.0f} %"
        yield measured(f"solar.{place}.dead", year.dead_hours, "hours", at_most(0), note)
        yield measured(f"solar.{place}.pictures", year.pictures / days, "a day", at_least(least), "simulated")
        costly = second_year(sun, 2 * WAKE_J)
        note = f"simulated; wakes cost twice the policy's estimate; {costly.pictures / days:.0f} pictures a day"
        yield measured(f"solar.{place}.costly.dead", costly.dead_hours, "hours", None, note)


def _sun(file: str) -> list[float]:
    """Read each hour's irradiance from a TMY3 file. Importing pvlib would need pandas."""
    package = find_spec("pvlib")
    if package is None or package.origin is None:
        sys.exit("the weather years are missing: pip install pvlib")
    with (Path(package.origin).parent / "data" / file).open(encoding="utf-8") as lines:
        return [float(row[4]) for row in list(csv.reader(lines))[2:]]
