"""What a picture takes besides the network, by the side of the network's input.

A JPEG file is decoded at the smallest scale that covers the input, so the cost rises in steps that depend on the size
of the files. Only a device can know them. It times the usual sides, and others are interpolated.
"""

from collections.abc import Sequence
from typing import Final

from bitfleet.protocol.wire.messages import FrameCost

USUAL_SIDES: Final = (224, 160, 128, 96, 64)
_TYPICAL_FIXED_PIXELS: Final = 50
"""Reading a 720p JPEG file takes 4.5 ms at 224 pixels and 2.4 at 96, which is in proportion to the side plus this."""


def typical_readings(known: FrameCost) -> tuple[FrameCost, ...]:
    """Estimate the other sides from one, for a device that has no files to time."""
    mj_per_pixel = known.energy_mj / (known.side + _TYPICAL_FIXED_PIXELS)
    return tuple(FrameCost(side, mj_per_pixel * (side + _TYPICAL_FIXED_PIXELS)) for side in (known.side, *USUAL_SIDES))


def carry_over(booked: FrameCost, timed: Sequence[FrameCost], side: int) -> float:
    """Return what the `booked` pictures would take at another side, by the `timed` reading of the device's own files.

    What exceeds that reading, such as starting a command, is the same at every side.
    """
    timed_mj = reading_mj_at(timed, booked.side)
    if not timed_mj or side == booked.side:
        return booked.energy_mj
    reading_mj = min(booked.energy_mj, timed_mj)
    return booked.energy_mj - reading_mj + reading_mj * reading_mj_at(timed, side) / timed_mj


def reading_mj_at(costs: Sequence[FrameCost], side: int) -> float:
    """Interpolate between `costs`; 0 if there are none.

    Below the smallest side the cost stays, since a file has to be read anyway. Above the largest, it keeps rising.
    """
    by_side = {cost.side: cost.energy_mj for cost in costs}
    if side in by_side:
        return by_side[side]
    sides = sorted(by_side)
    if not sides:
        return 0.0
    if side < sides[0] or len(sides) == 1:
        return by_side[sides[0]]
    below = max(each for each in sides if each < side)
    if below == sides[-1]:
        slope = (by_side[below] - by_side[sides[0]]) / (below - sides[0])
        return by_side[below] + max(0.0, slope) * (side - below)
    above = min(each for each in sides if each > side)
    share = (side - below) / (above - below)
    return by_side[below] + share * (by_side[above] - by_side[below])
