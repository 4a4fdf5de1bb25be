"""Turn what a device reports of a failure into codes. The rest of the aggregator only shows the text."""

from enum import Enum, auto
from typing import Final

from bitfleet.protocol.wire.messages import DeclineReason


class Shortage(Enum):
    """What a device has run out of."""

    DISK = auto()
    MEMORY = auto()


_SIGNS: Final = {
    Shortage.DISK: (DeclineReason.NO_SPACE.value, "no space left"),
    Shortage.MEMORY: ("out of memory", "memory runs out", "not enough memory"),
}
"""An error has no code on the wire. These are the words of released agents, their libraries and Linux: only add."""


def shortage_in(error: str) -> Shortage | None:
    error = error.lower()
    return next((each for each, signs in _SIGNS.items() if any(sign in error for sign in signs)), None)


def decline_reason(note: str) -> DeclineReason | None:
    """Return the code with which the note on a declined task begins."""
    code = note.partition(":")[0]
    return DeclineReason(code) if code in set(DeclineReason) else None


def decline_detail(note: str) -> str:
    """Return the device's own words in the note on a declined task, or else its code."""
    code, _, detail = note.partition(": ")
    return detail or code
