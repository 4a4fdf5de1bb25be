"""Times the way from a picture file to the network's input, as an inference takes it."""

import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import fmean
from typing import Final

from bitfleet.datasets import DataError
from bitfleet.datasets.picture_file import read_picture
from bitfleet.edge.system.stopwatch import MS_PER_S
from bitfleet.protocol.model.architecture import Shape

FILES: Final = 8
PATIENCE_S: Final = 0.25
"""Large pictures on a small board stop the timing early. Their times differ relatively little."""


def time_reading(files: Sequence[Path], shape: Shape) -> float:
    """Return the mean processor time in ms of a few evenly spread files, or 0 if none of them is readable."""
    times_s: list[float] = []
    for file in files[:: max(1, len(files) // FILES)][:FILES]:
        began_s = time.thread_time()
        with suppress(DataError):
            read_picture(file, shape, fast=True)
            times_s.append(time.thread_time() - began_s)
        if sum(times_s) > PATIENCE_S:
            break
    return MS_PER_S * fmean(times_s[1:] or times_s or [0.0])  # the first also loads the decoder
