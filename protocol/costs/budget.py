"""An energy budget as people type it, and what it leaves for bitfleet's work in a day.

    40, 40J            joules a day, on top of what the idle board draws
    5Wh                watt-hours a day for the whole board
    88Wh for 30 days   a battery that must last this long; also 88Wh/30d
    mains              no limit

`Budget.parse(str(budget)) == budget`, so messages and the database carry the text.
"""

import re
from dataclasses import dataclass
from typing import Final, Self

from bitfleet.protocol.costs.boards import OTHER, board_of

HOUR_S: Final = 3600.0
DAY_S: Final = 86_400.0
BURST_S: Final = HOUR_S
"""A device saves up this much of its budget. So in any period, it spends at most the budget of an hour more."""
J_PER_WH: Final = 3600.0
MAINS: Final = "mains"
MAINS_J_PER_DAY: Final = 1e12
"""The largest budget. It means "no limit"."""
USUAL_INFERENCES: Final = 1000
"""The answers a day that a budget must cover until they have been counted."""
PACED_SHARE: Final = 0.95
"""A camera that has to look less often plans to spend this share of its allowance."""
LEAST_SHARE: Final = 0.05
"""Answers may take this share of a budget even if idle power takes all of it. A device that stopped answering would
gain almost no battery life. New models have the same share."""
LEARNING_SHARE: Final = 0.2
"""The smallest budget that works leaves this share for labels and new models."""
LEAST_LOOKS: Final = 1440
"""A camera works if it can look once a minute."""
AGENT_WAITING_S: Final = 100.0
CAMERA_WAITING_S: Final = 50.0
"""Generous figures for the processor time that each process takes on a PC, in a day without work."""
SLOWER_PYTHON: Final = 2.0
"""Assumed: a board that runs networks n times slower than a PC runs Python n + 2 times slower."""
FORMS: Final = "joules a day (40), watt-hours a day (5Wh), a battery and its days (88Wh for 30 days), or mains"
LEAST: Final = 0.01
MOST: Final = 100_000
"""The range of watt-hours and of days, which `IN_WATT_HOURS` repeats."""

_IN_RANGE: Final = r"([1-9][0-9]{0,4}(\.[0-9]{1,12})?|0\.0?[1-9][0-9]{0,12})"
IN_WATT_HOURS: Final = rf"^{_IN_RANGE} ?Wh( a day| for {_IN_RANGE} days?)?$"
"""The texts that the HTTP API accepts."""
_NUMBER: Final = r"(?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?"
_BUDGET: Final = re.compile(
    rf"(?P<amount>{_NUMBER}) *(?P<unit>j|kj|wh|kwh)?"
    rf"(?: *(?:/|a |per ) *d(?:ay)?| *(?:/|for) *(?P<days>{_NUMBER}) *d(?:ays?)?)?"
)


@dataclass(frozen=True, slots=True)
class Budget:
    """What a device may spend.

    Attributes:
        joules: the daily limit above idle power, if `wh` is 0.
        wh: the limit for the whole board, idle power included, over `days`.
        days: how long a battery of `wh` must last; 0 if `wh` is a daily limit.
    """

    joules: float = 0.0
    wh: float = 0.0
    days: float = 0.0

    @classmethod
    def parse(cls, typed: str | float) -> Self:
        """Read any of the forms. Raises ValueError with what was expected."""
        text = str(typed).strip().lower()
        if text == MAINS:
            return cls(joules=MAINS_J_PER_DAY)
        if re.search(r"\d *m?ah", text):
            raise ValueError("expected watt-hours: multiply by the voltage, so 20,000 mAh at 3.7 V is 74Wh")
        match = _BUDGET.fullmatch(text)
        if match is None:
            raise ValueError(f"expected {FORMS}")
        unit = match["unit"] or "j"
        amount = float(match["amount"]) * (1000 if unit.startswith("k") else 1)
        days = float(match["days"] or 0)
        if match["days"] and not (unit.endswith("wh") and LEAST <= days < MOST):
            raise ValueError(f"expected a battery in watt-hours, and {LEAST} to {MOST:,} days, as in 88Wh for 30 days")
        if unit.endswith("wh") and not LEAST <= amount < MOST:
            raise ValueError(f"expected {LEAST} to {MOST:,} watt-hours")
        budget = cls(wh=amount, days=days) if unit.endswith("wh") else cls(joules=amount)
        if budget.j_per_day > MAINS_J_PER_DAY:
            raise ValueError(f"expected at most {MAINS_J_PER_DAY:g} joules a day, or {MAINS}")
        return budget

    def __str__(self) -> str:
        if self.is_mains:
            return MAINS
        if self.days:
            return f"{self.wh:.10g} Wh for {self.days:.10g} day{'' if self.days == 1 else 's'}"
        if self.wh:
            return f"{self.wh:.10g} Wh a day"
        return f"{self.joules:.10g} J a day"

    @property
    def for_people(self) -> str:
        """Like `str`, but with the thousands separated, which `parse` does not accept."""
        return str(self) if self.is_mains or self.includes_idle else f"{self.joules:,.10g} J a day"

    @property
    def for_api(self) -> float | str:
        return str(self) if self.includes_idle else self.joules

    @property
    def is_mains(self) -> bool:
        return self.joules >= MAINS_J_PER_DAY

    @property
    def includes_idle(self) -> bool:
        return self.wh > 0

    @property
    def battery_wh(self) -> float:
        """The battery's capacity; 0 if the budget names none."""
        return self.wh if self.days else 0.0

    @property
    def j_per_day(self) -> float:
        """The daily limit, with idle power if `includes_idle`."""
        return self.joules or self.wh * J_PER_WH / (self.days or 1)

    def is_below_idle(self, idle_j_per_day: float) -> bool:
        """Whether idle power alone exceeds the budget, so that only sleeping can keep it."""
        return self.includes_idle and idle_j_per_day >= self.j_per_day

    def above_idle_j(self, idle_j_per_day: float) -> float:
        """Return what answers, labels, training and the radio may take together in a day."""
        if not self.includes_idle:
            return self.joules
        return max(self.j_per_day - idle_j_per_day, LEAST_SHARE * self.j_per_day)

    def battery_days(self, spent_j_per_day: float) -> float | None:
        """Return how long a full battery lasts, given what the whole board spends; None if there is no battery."""
        if not (self.battery_wh and spent_j_per_day):
            return None
        return self.battery_wh * J_PER_WH / spent_j_per_day


def smallest_budget_j(waiting_j: float, answers_j: float) -> float:
    """Return the smallest daily budget above idle power that works, given what waiting and answers take in a day."""
    return (waiting_j + answers_j) / (1 - LEARNING_SHARE)


def predicted_waiting_j(processor: str, *, has_camera: bool) -> float:
    """Predict what a device's processes take in a day without any work."""
    board = board_of(processor)
    seconds = AGENT_WAITING_S + (CAMERA_WAITING_S if has_camera else 0.0)
    if board is not OTHER:
        seconds *= SLOWER_PYTHON + OTHER.multiply_adds_per_s / board.multiply_adds_per_s
    return seconds * board.core_w


def most_pictures(above_idle_j: float, picture_mj: float) -> int:
    """Return how many pictures a day a camera may classify. It is rounded, so that noise seldom changes it."""
    exact = PACED_SHARE * above_idle_j * 1000 / picture_mj
    return max(1, int(float(f"{exact:.2g}")))


def idle_j_per_day(idle_w: float, awake_share: float = 1.0, off_w: float = 0.0) -> float:
    """Return what a board draws in a day without any work, if it is switched on for `awake_share` of the time."""
    return DAY_S * (awake_share * idle_w + (1 - awake_share) * off_w)
