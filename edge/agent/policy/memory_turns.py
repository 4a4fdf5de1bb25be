"""Whether the training or the other work has the memory, on a board that has too little for both."""

from dataclasses import dataclass, replace
from enum import Enum, auto
from typing import Final, Self

from bitfleet.edge.agent.policy.work import LONGEST_PAUSE_S

FOLLOW_UP_S: Final = 10.0
"""A label brings sums, a model and an evaluation. Waiting this long for the next saves swapping for each."""


class Claim(Enum):
    """What the work in the foreground needs of the memory."""

    NOTHING = auto()
    WAITING = auto()
    USING = auto()


@dataclass(frozen=True, slots=True)
class Training:
    """The state of the training.

    Attributes:
        can_run: whether only the memory could hold it up, and not energy or heat, for example.
        holds_memory: whether it has started, and is not swapped out.
    """

    can_run: bool
    has_started: bool
    holds_memory: bool


@dataclass(frozen=True, slots=True)
class MemoryTurn:
    """Other work goes first. The training then runs for as long as it has waited, up to `LONGEST_PAUSE_S`.

    Attributes:
        since_s: when the turn began. That of the foreground begins when the memory is free.
        claimed_s: when the foreground last had work.
        owed_s: the least length of the training's turn.
    """

    is_for_training: bool = True
    since_s: float = 0.0
    claimed_s: float = 0.0
    owed_s: float = 0.0

    def admits_work(self, training: Training, now_s: float) -> bool:
        """Whether new work may start in the foreground."""
        if self.is_for_training or training.holds_memory:
            return False
        return not training.can_run or now_s - self.since_s < LONGEST_PAUSE_S

    def after(self, claim: Claim, training: Training, now_s: float) -> Self:
        lasted_s = now_s - self.since_s
        if self.is_for_training:
            may_end = lasted_s >= self.owed_s or not training.can_run
            if claim is Claim.USING or (claim is Claim.WAITING and may_end):
                return type(self)(is_for_training=False, since_s=now_s, claimed_s=now_s)
            return self
        if claim is Claim.WAITING and training.holds_memory:
            return replace(self, since_s=now_s, claimed_s=now_s)
        claimed_s = self.claimed_s if claim is Claim.NOTHING else now_s
        is_idle = claim is Claim.NOTHING and (now_s - claimed_s >= FOLLOW_UP_S or not training.has_started)
        if training.can_run and claim is not Claim.USING and (is_idle or lasted_s >= LONGEST_PAUSE_S):
            return type(self)(since_s=now_s, owed_s=min(claimed_s - self.since_s, LONGEST_PAUSE_S))
        return replace(self, claimed_s=claimed_s)
