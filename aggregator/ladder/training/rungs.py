"""The least length of a rung's training. `schedule` makes it longer if there are many pictures."""

from typing import Final

ROUNDS: Final = 4
"""The rounds of one training."""
