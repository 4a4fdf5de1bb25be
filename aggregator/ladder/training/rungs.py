"""The least length of a rung's training. `schedule` makes it longer if there are many pictures."""

from typing import Final

from protocol.model.precision import Precision
from protocol.model.rungs import needs_training

ROUNDS: Final = 4
"""The rounds of one training."""
LONGER: Final = 2
"""Weights of fewer than four bits start far from a useful network, so they train for this many times as many rounds."""


def rounds_of(rung: Precision) -> int:
    return ROUNDS * (LONGER if needs_training(rung) else 1)
