"""Times one small convolution, to show what this processor's kernels achieve."""

import time
from typing import Final

import numpy as np

from bitfleet.edge.training.engine import _kernels
from bitfleet.edge.training.engine.workspace import Values, room_for

PICTURES: Final = 4
SIDE: Final = 16
CHANNELS: Final = 64
TURNS: Final = 3


def probe() -> tuple[str, float]:
    """Return the kernels' instruction set, and the products of a 3×3 convolution per nanosecond of one thread."""
    instructions = _kernels.use()
    room = room_for(1)
    x, out = np.ones((2, PICTURES, SIDE, SIDE, CHANNELS), np.float32)
    weight = np.ones(9 * CHANNELS * CHANNELS, np.float32)
    times_ns = []
    for _ in range(TURNS):
        began_ns = time.perf_counter_ns()
        _kernels.convolve(room, (PICTURES, SIDE, SIDE, CHANNELS, CHANNELS, 3, 3, 1, 1, False), Values(x), weight, out)
        times_ns.append(time.perf_counter_ns() - began_ns)
    return instructions, PICTURES * SIDE * SIDE * weight.size / min(times_ns)
