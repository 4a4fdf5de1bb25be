"""What a picture takes besides the network, by the side of the network's input.

A JPEG file is decoded at the smallest scale that covers the input, so the cost rises in steps that depend on the size
of the files. Only a device can know them. It times the usual sides, and others are interpolated.
"""

from collections.abc import Sequence

from protocol.wire.messages import FrameCost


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
