"""Why a device has its precision: a code with figures. `wording` turns it into a sentence."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Code(StrEnum):
    """The kinds of decision. The API has the values: only add."""

    BEST = "best"
    BETTER_EXCEEDS = "better-exceeds"
    BETTER_LACKS_ROOM = "better-lacks-room"
    SMALL_GAIN = "small-gain"
    MEASURED_LOWER = "measured-lower"
    UNCLEAR_LEAD = "unclear-lead"
    BELOW_IDLE = "below-idle"
    NOTHING_FITS = "nothing-fits"
    NEARLY_FITS = "nearly-fits"
    PACED = "paced"
    UNTIMED = "untimed"
    AWAITS = "awaits"
    AWAITS_CLOSER = "awaits-closer"
    AWAITS_TUNING = "awaits-tuning"
    NOT_OFFERED = "not-offered"
    TRIAL = "trial"
    FIXED = "fixed"
    FIXED_EXCEEDS = "fixed-exceeds"
    AWAITS_FIXED = "awaits-fixed"
    FLEET_NEEDS = "fleet-needs"
    FLEET_PREFERS_OTHERS = "fleet-prefers-others"
    FLEET_EXCEEDED = "fleet-exceeded"


PREPARING: Final = frozenset({Code.UNTIMED, Code.TRIAL, Code.AWAITS, Code.AWAITS_CLOSER, Code.AWAITS_FIXED})
"""The device is not on its final rung, so any advice would be premature."""


@dataclass(frozen=True, slots=True)
class Reason:
    """A decision's code, with what its sentence needs.

    Attributes:
        rung: the other rung that the decision is about.
        limits: the names of the limits that matter. `needed` and `allowed` are in the unit of the first.
        is_predicted: whether `needed` is from a prediction.
        count: a number of devices or of pictures.
        detail: why the device does not run `rung`, or the names of accelerators.
    """

    code: Code
    rung: str = ""
    limits: Sequence[str] = ()
    needed: float = 0.0
    allowed: float = 0.0
    is_predicted: bool = False
    count: int = 0
    detail: str = ""
