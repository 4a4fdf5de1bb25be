"""When the agent repeats a timing that other programs have disturbed."""

import time
from dataclasses import dataclass
from math import inf
from typing import Final

FIRST_PAUSE_S: Final = 300.0
LONGEST_PAUSE_S: Final = 86_400.0
"""The pause doubles up to this, so that a board that is always busy does not keep timing."""


@dataclass
class Retiming:
    """The schedule for one kind of timing."""

    due_s: float = inf
    pause_s: float = FIRST_PAUSE_S

    @property
    def is_due(self) -> bool:
        return time.monotonic() >= self.due_s

    def postpone(self) -> None:
        """Call this before each timing, so that one that fails is not repeated at once."""
        self.due_s = time.monotonic() + self.pause_s
        self.pause_s = min(2 * self.pause_s, LONGEST_PAUSE_S)

    def cancel(self) -> None:
        """Call this after a timing that was not disturbed."""
        self.due_s = inf
        self.pause_s = FIRST_PAUSE_S
