"""Finds the part of a region that shows a visitor.

In a wide view, a small animal changes the features less than the weather does, so the classifier learns the
background. A cut around the animal has little of it.
"""

from collections import deque
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from PIL import Image

from bitfleet.edge.settings.camera import ALL, Box
from bitfleet.protocol.model.precision import Float32

SIDE: Final = 64
EDGE: Final = 3
"""Rows at the top and bottom that do not count, because cameras write the time there."""
REMEMBERED: Final = 40
BACKGROUNDS: Final = 3
"""A pixel is new if it differs from this many of the remembered pictures, the most similar ones."""
BLUR: Final = 7
MARGIN: Final = 2.5
LEAST_SHARE: Final = 0.4
"""The cut is `MARGIN` times as wide as what is new, and at least this share of the region."""


class Zoom:
    """Call `focus` with each picture of a region that has changed."""

    def __init__(self) -> None:
        self._earlier = deque[Float32](maxlen=REMEMBERED)

    def focus(self, picture: Image.Image) -> Box:
        """Return a square around the largest difference from earlier pictures."""
        grey_HW = np.asarray(picture.resize((SIDE, SIDE), Image.Resampling.BOX), np.float32).mean(axis=2)
        now_HW = np.log(grey_HW[EDGE:-EDGE] + 8)  # so that light cancels out; the offset damps noise in the dark
        now_HW -= now_HW.mean()
        differences = sorted((np.abs(now_HW - each) for each in self._earlier), key=np.sum)
        self._earlier.append(now_HW)
        if not differences:
            return ALL
        padded_HW = np.pad(np.min(differences[:BACKGROUNDS], axis=0), BLUR // 2, "symmetric")
        new_HW = sliding_window_view(padded_HW, (BLUR, BLUR)).mean(axis=(2, 3))
        row, column = divmod(int(new_HW.argmax()), SIDE)
        side = float(np.clip(MARGIN * np.sqrt((new_HW >= new_HW.max() / 2).mean()), LEAST_SHARE, 1))
        left, top = (float(np.clip(at / SIDE - side / 2, 0, 1 - side)) for at in (column, row + EDGE))
        return left, top, min(1.0, left + side), min(1.0, top + side)


def within(outer: Box, inner: Box) -> Box:
    """Return a box that is given in fractions of another, in fractions of the picture."""
    left, top, right, bottom = outer
    xs = [left + x * (right - left) for x in inner[::2]]
    ys = [top + y * (bottom - top) for y in inner[1::2]]
    return xs[0], ys[0], min(right, xs[1]), min(bottom, ys[1])
