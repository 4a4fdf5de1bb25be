"""Notices changes in a scene, and ignores changes of light and sensor noise."""

from typing import Final

import numpy as np
from PIL import Image, ImageFilter

from bitfleet.datasets.fit import is_grey
from bitfleet.edge.camera.full_size import at_full_size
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
