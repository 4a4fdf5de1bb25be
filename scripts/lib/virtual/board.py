"""The energy of a virtual Raspberry Pi 4: its speed, its budget, and the account that it keeps."""

import random
import time
from dataclasses import dataclass, field
from functools import cache
from typing import Final

from bitfleet.protocol import networks
from bitfleet.protocol.costs.boards import SHORT_NAMES, board_of
from bitfleet.protocol.costs.budget import predicted_waiting_j
from bitfleet.protocol.costs.cost_model import Inference, daily_j, predict_on_board
from bitfleet.protocol.model.rungs import parse_rung
from bitfleet.protocol.wire.messages import Cost, EnergySource
from bitfleet.protocol.wire.spending import BudgetUse, Spending

MODEL: Final = "pi4"
PROCESSOR, KERNELS = SHORT_NAMES[MODEL]
RUNGS: Final = ("W8A8", "W4A4@128", "W4A4@64")
"""Devices have budgets for these rungs in turn."""
PICTURES_PER_DAY: Final = 400_000
READING_MJ: Final = 2.0
SPARE: Final = 1.25
"""A budget is this many times what the pictures take. That is too little for the next rung."""
WAITING_J: Final = predicted_waiting_j(PROCESSOR, has_camera=False)
DAY_S: Final = 86_400.0


@cache
def _inference(rung: str) -> Inference:
    return predict_on_board(MODEL, networks.parse(networks.DEFAULT_NETWORK.imported), parse_rung(rung))


def budget_j(rung: str, slowness: float) -> int:
    """Return a budget that leads to this rung."""
    picture_mj = slowness * _inference(rung).energy_mj + READING_MJ
    return round(WAITING_J + SPARE * daily_j(picture_mj, PICTURES_PER_DAY))


@dataclass
class Board:
    """`slowness` scales all times of the board with this `index`. It knows those of the rungs that it has run."""

    index: int
    slowness: float = field(init=False)
    own_budget_j: int = field(init=False)
    rung: str = ""
    account: Spending = field(default_factory=Spending)
    _timed: set[str] = field(default_factory=set)
    _booked_at_s: float = field(default_factory=time.monotonic)

    def __post_init__(self) -> None:
        self.slowness = random.Random(self.index).uniform(0.7, 1.4)
        self.own_budget_j = budget_j(RUNGS[self.index % len(RUNGS)], self.slowness)

    def run(self, rung: str) -> None:
        self.book()
        self.rung = rung
        self._timed.add(rung)

    def cost(self, rung: str) -> Cost:
        usual = _inference(rung)
        return Cost(rung, self.slowness * usual.time_ms, self.slowness * usual.energy_mj, EnergySource.MODELLED)

    def costs(self) -> tuple[Cost, ...]:
        return tuple(map(self.cost, sorted(self._timed)))

    def book(self) -> None:
        """Add the time since the last call to the account."""
        now_s = time.monotonic()
        seconds = now_s - self._booked_at_s
        self._booked_at_s = now_s
        pictures = PICTURES_PER_DAY * seconds / DAY_S if self.rung else 0.0
        self.account += Spending(
            seconds=seconds,
            pictures=pictures,
            idle_mj=1000 * board_of(PROCESSOR).idle_w * seconds,
            overhead_mj=1000 * WAITING_J * seconds / DAY_S,
            answers_mj=pictures and pictures * (self.cost(self.rung).energy_mj + READING_MJ),
        )

    def use_of(self, budget: str) -> BudgetUse:
        return BudgetUse(budget, self.account.above_idle_mj / 1000, self.account.seconds, WAITING_J)
