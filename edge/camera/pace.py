"""When a camera on a budget takes its next frame.

It runs at full speed until the credit is low. From then on it is paced: each look is followed by the pause that pays
for it, at a power that falls with the credit. So the credit settles where looks take just what other work leaves.
"""

from collections import deque
from functools import cache
from math import ceil, exp, inf
from statistics import fmean
from typing import Final, NamedTuple

from bitfleet.common.number_formats import span
from bitfleet.edge.system.board import processor, work_mj
from bitfleet.edge.system.credit import Credit
from bitfleet.protocol.costs.boards import idle_watts
from bitfleet.protocol.costs.budget import (
    DAY_S,
    HOUR_S,
    J_PER_WH,
    LEAST_LOOKS,
    LEAST_SHARE,
    idle_j_per_day,
    smallest_budget_j,
)
from bitfleet.protocol.costs.energy import MJ_PER_J

PACED_BELOW: Final = 0.1
PACED_UNTIL: Final = 0.2
"""Shares of a burst. They differ, so that a stream is not opened for a moment at full speed after each pause."""
POLLING_SHARE: Final = 0.1
"""Scanning a folder and refreshing an open page may each take this share of the budget."""


def is_paced(credit: Credit | None, look_j: float, *, was_paced: bool) -> bool:
    """Whether the credit is too low for full speed. None stands for mains power."""
    if credit is None:
        return False
    share = PACED_UNTIL if was_paced else PACED_BELOW
    return credit.left_j - look_j <= share * credit.limit.burst_j


def pause_s(credit: Credit, look_j: float, since_s: float) -> float:
    """Return the time from one paced look to the next. The last one took `look_j`, and began `since_s` ago.

    Its cost counts as spread over the pause. An expensive look would otherwise seem to leave a lasting debt.
    """
    limit = credit.limit
    if not limit.watts:
        return inf
    level_j = credit.left_j + max(0.0, look_j - limit.watts * since_s)
    share = level_j / (PACED_BELOW * limit.burst_j)
    return look_j / (limit.watts * min(1.0, max(LEAST_SHARE, share)))


def polling_pause_s(credit: Credit | None, poll_j: float) -> float:
    """Return the pause that pays for a scan of a folder, or for a refresh of the page."""
    if credit is None:
        return 0.0
    watts = POLLING_SHARE * credit.limit.watts
    return poll_j / watts if watts else inf


# --- Demand ---

DEMAND_KNOWN_S: Final = 600.0
"""A shorter count says little about a day."""
DEMAND_CHANGE: Final = 0.1
"""The reported rate changes only by this fraction or more, at most once an hour, so it does not reveal visits."""


class Demand:
    """Counts how many pictures a day a camera would classify if it had no budget, as a moving average.

    `per_day` is the reported rate; 0 until it is known.
    """

    def __init__(self) -> None:
        self.per_day = 0
        self._wanted = 0.0
        self._watched_s = 0.0
        self._at_s: float | None = None
        self._report_at_s = 0.0

    def count(self, pictures: float) -> None:
        self._wanted += pictures

    def advance(self, now_s: float) -> None:
        if self._at_s is None:
            self._at_s = now_s
            self._report_at_s = now_s + DEMAND_KNOWN_S
        fading = exp((self._at_s - now_s) / DAY_S)
        self._at_s = now_s
        self._wanted *= fading
        self._watched_s = self._watched_s * fading + DAY_S * (1 - fading)
        if now_s >= self._report_at_s:
            self._report_at_s = now_s + HOUR_S
            found = DAY_S * self._wanted / self._watched_s
            if abs(found - self.per_day) > DEMAND_CHANGE * self.per_day:
                self.per_day = int(float(f"{found:.2g}"))


# --- Turns ---

AVERAGED_LOOKS: Final = 16
PAGE_PAUSES_S: Final = (1.0, 60.0)
"""The shortest and the longest time between two refreshes of an open page."""


class Cost(NamedTuple):
    """The energy of a look: for the sensor, opening the source, fetching, decoding and comparing, and the network."""

    frame_j: float = 0.0
    network_j: float = 0.0


class Pace:
    """What looks cost, and when the next is due. All cameras share it, and while it is paced each looks once in a turn.

    Attributes:
        credit: as last read; None on mains power.
        looks: how many frames the cameras have handled.
        cost: the mean of the last looks.
        pause_s: the present time between two turns; 0 at full speed.
        refresh_cpu_s: what the last refresh of the page took.
    """

    def __init__(self) -> None:
        self.demand = Demand()
        self.credit: Credit | None = None
        self.stated_idle_w = 0.0
        self.is_paced = False
        self.looks = 0
        self.cost = Cost()
        self.pause_s = 0.0
        self.refresh_cpu_s = 0.0
        self.due_s = -inf
        self._core_w = work_mj(1.0) / MJ_PER_J
        self._costs = deque[Cost](maxlen=AVERAGED_LOOKS)
        self._unfinished = Cost()
        self._measured_looks = 0
        self._turn_j = 0.0
        self._turn_at_s = 0.0

    @property
    def has_new_looks(self) -> bool:
        return self.looks > self._measured_looks

    @property
    def is_stopped(self) -> bool:
        return self.pause_s == inf

    def spend(
        self, frame_cpu_s: float, network_cpu_s: float, sensor_j: float = 0.0, *, has_failed: bool = False
    ) -> None:
        """Add work. That of a source which `has_failed` is paid for, but says nothing about a look."""
        frame_j = self._unfinished.frame_j + self._core_w * frame_cpu_s + sensor_j
        network_j = self._unfinished.network_j + self._core_w * network_cpu_s
        self._turn_j += self._core_w * (frame_cpu_s + network_cpu_s) + sensor_j
        self._unfinished = Cost() if has_failed or self.has_new_looks else Cost(frame_j, network_j)
        if new := self.looks - self._measured_looks:
            if self._measured_looks == 1:
                self._costs.clear()  # the first look also loads libraries
            self._measured_looks = self.looks
            self._costs.extend([Cost(frame_j / new, network_j / new)] * new)
            self.cost = Cost(*map(fmean, zip(*self._costs, strict=True)))

    def follow(self, credit: Credit | None, now_s: float, *, is_setting_up: bool = False) -> None:
        """Plan the next turn. A setup leaves the credit full however long it takes, so its frames are paced anyway."""
        self.credit = credit
        look_j = sum(self.cost)
        self.is_paced = is_paced(credit, look_j, was_paced=self.is_paced) or bool(credit and is_setting_up)
        if credit is None or not self.is_paced:
            self.pause_s = 0.0
            self.due_s = -inf
            return
        since_s = now_s - self._turn_at_s
        self.due_s = self._turn_at_s + pause_s(credit, self._turn_j, since_s)
        self.pause_s = pause_s(credit, max(self._turn_j, look_j), since_s)

    def take_turn(self, now_s: float) -> bool:
        """Begin a turn if the last one is paid for."""
        if now_s < self.due_s:
            return False
        self.forgive()
        self._turn_at_s = now_s
        return True

    def forgive(self) -> None:
        """Let the next turn begin without a pause."""
        self._turn_j = 0.0

    def polling_pause_s(self, cpu_s: float) -> float:
        return polling_pause_s(self.credit, self._core_w * cpu_s)

    @property
    def page_pause_s(self) -> float:
        shortest_s, longest_s = PAGE_PAUSES_S
        pause_s = self.polling_pause_s(self.refresh_cpu_s) if self.is_paced else 0.0
        return min(max(shortest_s, pause_s), longest_s)


# --- What the page says about the budget ---


def budget_notes(pace: Pace, every_s: float) -> list[str]:
    """Say how the budget slows the camera, and why it cannot be kept. `every_s` is the pause at full speed."""
    credit = pace.credit
    if credit is None:
        return []
    if not credit.limit.j_per_day:
        return ["this camera takes no pictures, because its energy budget allows none"]
    found = [_idle_power(credit, pace.stated_idle_w), _waiting(credit, sum(pace.cost))]
    if pace.is_paced:
        found.append(_rate(credit, max(pace.pause_s, every_s), is_known=pace.looks > 0))
    return list(filter(None, found))


def _rate(credit: Credit, pause_s: float, *, is_known: bool) -> str:
    budget = credit.limit.budget
    use = credit.use
    rate = f"about once in {span(ceil(pause_s))}" if is_known else "less often"
    used = f"{use.used_j / budget.j_per_day:.0%} of a day's budget was used in the last {span(use.seconds)}"
    return f"on its energy budget of {budget}, this camera now looks {rate}; {used}"


def _waiting(credit: Credit, look_j: float) -> str:
    waiting_j = credit.use.waiting_j_per_day
    if waiting_j <= credit.limit.j_per_day:
        return ""
    smallest_j = ceil(smallest_budget_j(waiting_j, LEAST_LOOKS * look_j))
    return (
        f"waiting alone takes {waiting_j:,.0f} J a day, which exceeds the energy budget;"
        f" the smallest budget that works is {smallest_j:,.0f} J a day above idle power"
    )


def _idle_power(credit: Credit, stated_w: float) -> str:
    idle_j = idle_j_per_day(stated_w) or _idle_j()
    if not credit.limit.budget.is_below_idle(idle_j):
        return ""
    return f"idle power alone, {idle_j / J_PER_WH:.3g} Wh a day, exceeds the energy budget unless the board sleeps"


@cache
def _idle_j() -> float:
    return idle_j_per_day(idle_watts(processor()))
