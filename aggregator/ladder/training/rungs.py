"""The least length of a rung's training. `schedule` makes it longer if there are many pictures."""

from typing import Final

from bitfleet.protocol.model.rungs import needs_training, parse_rung

ROUNDS: Final = 4
"""The rounds of one training."""


def rounds_in_earlier_releases(rung: str) -> int:
    """Return the length of a training whose rounds do not state it."""
    return 2 * ROUNDS if needs_training(parse_rung(rung)) else ROUNDS
