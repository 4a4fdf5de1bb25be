"""Notices whether a scene has changed, and where. It ignores changes of light and sensor noise."""

from collections import deque
from typing import Final

import numpy as np
from numpy.lib.stride_tricks import sliding_window_view
from PIL import Image, ImageFilter

from bitfleet.datasets.fit import is_grey
from bitfleet.edge.camera.frames import at_full_size
from bitfleet.edge.settings.camera import ALL, Box
from bitfleet.protocol.model.precision import Float32

SIDE: Final = 64
"""Pictures are compared at this size, which averages out most noise."""
CHANGED_SHARE: Final = 0.004
NOISE_FACTOR: Final = 8.0
LEVELS: Final = (10.0, 24.0)
"""A pixel has changed if it differs by this multiple of the median difference, kept within these levels."""
BRIGHT: Final = 110
"""Brighter pixels may average overexposed ones, so they follow the light only partly, or not at all."""
MAX_GAIN: Final = 4.0
"""A larger step in brightness counts as a change, for example when a lamp is switched on."""
SETTLE_S: Final = 5.0
"""After switching between day and infrared, a camera needs some seconds to adjust its exposure."""
FLAT: Final = 4
DARK: Final = 14
WHITE: Final = 245
"""A picture is blank if its levels span less than `FLAT`, or all are below `DARK` or above `WHITE`."""
CARD_SHARE: Final = 0.9
CARD_LEVELS: Final = range(48, 208)
"""A card has this share of its pixels at one grey of these levels. Night and glare can be as even, outside them."""


def is_blank(frame: Image.Image) -> bool:
    """Whether a frame shows nothing. Its top and bottom do not count, because cameras write the time there."""
    middle = 0, 0.15 * frame.height, frame.width, 0.85 * frame.height
    small_HWC = np.asarray(frame.resize((SIDE // 2, SIDE // 4), Image.Resampling.BOX, middle, reducing_gap=2.0))
    is_flat = np.ptp(small_HWC, axis=(0, 1)).max() < FLAT
    return bool(is_flat or small_HWC.max() < DARK or small_HWC.min() > WHITE) or _is_card(frame)


def _is_card(frame: Image.Image) -> bool:
    """Whether a program has drawn the frame, as text on grey: it has no noise, and nothing but thin lines."""
    if _grey_share(frame) < CARD_SHARE / 2:
        return False
    frame = at_full_size(frame)  # reducing blurs text, and hides noise
    if _grey_share(frame) < CARD_SHARE:
        return False
    without_text = frame.resize((2 * SIDE, 2 * SIDE), Image.Resampling.NEAREST).filter(ImageFilter.MedianFilter(7))
    return bool(np.ptp(np.asarray(without_text)) < 2 * FLAT)


def _grey_share(frame: Image.Image) -> float:
    """Return the share of the pixels that have the median level, or 0 if no card has that level."""
    pixels_HWC = np.asarray(frame.resize((SIDE, SIDE), Image.Resampling.NEAREST), np.int16)
    level = int(np.median(pixels_HWC))
    return float((np.abs(pixels_HWC - level) <= 1).mean()) if level in CARD_LEVELS else 0.0


class Changes:
    """Compares each picture with the last one that had changed, so slow movements add up."""

    def __init__(self) -> None:
        self._last_HWC: Float32 | None = None
        self.settled_at_s = float("-inf")

    def has_changed(self, picture: Image.Image, now_s: float) -> bool:
        small_HWC = np.asarray(picture.resize((SIDE, SIDE), Image.Resampling.BOX), np.float32)
        if self._last_HWC is not None:
            if not _differ(self._last_HWC, small_HWC):
                return False
            if is_grey(self._last_HWC) != is_grey(small_HWC):
                self.settled_at_s = now_s + SETTLE_S
        self._last_HWC = small_HWC
        return True


def _differ(before_HWC: Float32, now_HWC: Float32) -> bool:
    """Whether two pictures differ after the first is scaled to the brightness of the second."""
    gain = np.median((now_HWC + 1) / (before_HWC + 1))
    scaled_HWC = gain * before_HWC
    unscaled_HWC = np.where(np.maximum(before_HWC, now_HWC) > BRIGHT, before_HWC, scaled_HWC)
    nearest_HWC = np.clip(now_HWC, np.minimum(scaled_HWC, unscaled_HWC), np.maximum(scaled_HWC, unscaled_HWC))
    difference_HWC = np.abs(now_HWC - nearest_HWC)
    limit = np.clip(NOISE_FACTOR * np.median(difference_HWC), *LEVELS)
    return bool((difference_HWC.max(axis=2) > limit).mean() > CHANGED_SHARE) or not 1 / MAX_GAIN < gain < MAX_GAIN


# --- Zoom ---
# Finds the part of a region that shows a visitor.
#
# In a wide view, a small animal changes the features less than the weather does, so the classifier learns the
# background. A cut around the animal has little of it.

EDGE: Final = 3
"""Rows at the top and bottom that do not count, because cameras write the time there."""
REMEMBERED: Final = 40
BACKGROUNDS: Final = 3
"""A pixel is new if it differs from this many of the remembered pictures, the most similar ones."""
BLUR: Final = 7
MARGIN: Final = 2.5
LEAST_ZOOM_SHARE: Final = 0.4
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
        side = float(np.clip(MARGIN * np.sqrt((new_HW >= new_HW.max() / 2).mean()), LEAST_ZOOM_SHARE, 1))
        left, top = (float(np.clip(at / SIDE - side / 2, 0, 1 - side)) for at in (column, row + EDGE))
        return left, top, min(1.0, left + side), min(1.0, top + side)


def within(outer: Box, inner: Box) -> Box:
    """Return a box that is given in fractions of another, in fractions of the picture."""
    left, top, right, bottom = outer
    xs = [left + x * (right - left) for x in inner[::2]]
    ys = [top + y * (bottom - top) for y in inner[1::2]]
    return xs[0], ys[0], min(right, xs[1]), min(bottom, ys[1])
