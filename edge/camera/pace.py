"""What a camera's looks cost, and when its budget allows the next (`edge.camera.pacing`)."""

from collections import deque
from math import inf
from statistics import fmean
from typing import Final, NamedTuple

from bitfleet.edge.camera import pacing
from bitfleet.edge.camera.demand import Demand
from bitfleet.edge.system.board import work_mj
from bitfleet.edge.system.credit import Credit
from bitfleet.protocol.costs.energy import MJ_PER_J

AVERAGED_LOOKS: Final = 16
PAGE_PAUSES_S: Final = (1.0, 60.0)
"""The shortest and the longest time between two refreshes of an open page."""


class Cost(NamedTuple):
    """The energy of a look: for the sensor, opening the source, fetching, decoding and comparing, and the network."""

    frame_j: float = 0.0
    network_j: float = 0.0


class Pace:
    """Shared by all cameras of a device. While it is paced, each may look once in a turn.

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
        self.is_paced = pacing.is_paced(credit, look_j, was_paced=self.is_paced) or bool(credit and is_setting_up)
        if credit is None or not self.is_paced:
            self.pause_s = 0.0
            self.due_s = -inf
            return
        since_s = now_s - self._turn_at_s
        self.due_s = self._turn_at_s + pacing.pause_s(credit, self._turn_j, since_s)
        self.pause_s = pacing.pause_s(credit, max(self._turn_j, look_j), since_s)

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
        return pacing.polling_pause_s(self.credit, self._core_w * cpu_s)

    @property
    def page_pause_s(self) -> float:
        shortest_s, longest_s = PAGE_PAUSES_S
        pause_s = self.polling_pause_s(self.refresh_cpu_s) if self.is_paced else 0.0
        return min(max(shortest_s, pause_s), longest_s)
