"""What the policy knows about its device. `edge.agent` fills it in, and carries out the decisions."""

from dataclasses import dataclass, replace
from typing import Self

from bitfleet.edge.system.credit import Credit, may_learn
from bitfleet.protocol.costs.budget import MAINS_J_PER_DAY
from bitfleet.protocol.wire.messages import Offer


@dataclass(frozen=True, slots=True)
class Energy:
    """What the device may spend.

    Attributes:
        credit: None on mains power.
        training_budget_j: None unless training has a budget of its own, of which a day has taken `trained_j`.
        is_lacking: whether learning that can wait does so.
        sleeps: whether the agent leaves as soon as it has nothing to do.
    """

    credit: Credit | None = None
    training_budget_j: float | None = None
    trained_j: float = 0.0
    is_lacking: bool = False
    sleeps: bool = False

    def with_credit(self, credit: Credit | None) -> Self:
        return replace(self, credit=credit, is_lacking=not may_learn(credit, has_begun=not self.is_lacking))

    @property
    def has_budget(self) -> bool:
        """Whether the device or its training has a limit."""
        return self.credit is not None or self.training_j_per_day < MAINS_J_PER_DAY

    @property
    def training_j_per_day(self) -> float:
        """The budget that training is paid from."""
        if self.training_budget_j is not None:
            return self.training_budget_j
        return self.credit.limit.budget.j_per_day if self.credit else MAINS_J_PER_DAY


@dataclass(frozen=True, slots=True)
class Tasks:
    """The accepted offers: the `current` one, which may have others queued behind it, and one in the background."""

    current: Offer | None = None
    has_started: bool = False
    has_queue: bool = False
    training: Offer | None = None


@dataclass(frozen=True, slots=True)
class Run:
    """An accepted task.

    Attributes:
        accepted_j_per_day: `Energy.training_j_per_day` when it was accepted.
        left_s: until its deadline.
        is_held: whether it waits for energy now, and `was_held` whether it ever did.
    """

    offer: Offer
    accepted_j_per_day: float
    progress: float = 0.0
    left_s: float = 0.0
    is_held: bool = False
    was_held: bool = False


@dataclass(frozen=True, slots=True)
class Installed:
    """The model that the device runs."""

    version: int
    rung: str


@dataclass(frozen=True, slots=True)
class Ready:
    """The work that could start now."""

    upload: bool = False
    masks: bool = False
    agent_update: bool = False
    model: bool = False
    task: bool = False
    evaluation: bool = False
    timing: bool = False


@dataclass(frozen=True, slots=True)
class Foreground:
    """What the agent does besides training in the background.

    Attributes:
        is_gated: whether heat, quiet hours or a low battery stop all work.
        is_timing: whether it measures a model, which other work would disturb.
    """

    is_gated: bool = False
    is_timing: bool = False
    is_computing: bool = False
    is_updating: bool = False
    task: Offer | None = None
