"""Counts how many pictures a day a camera would classify if it had no budget."""

from math import exp
from typing import Final

from bitfleet.protocol.costs.budget import DAY_S, HOUR_S

KNOWN_AFTER_S: Final = 600.0
"""A shorter count says little about a day."""
CHANGE: Final = 0.1
"""The reported rate changes only by this fraction or more, at most once an hour, so it does not reveal visits."""


class Demand:
    """A moving average. `per_day` is the reported rate; 0 until it is known."""

    def __init__(self) -> None:
        self.per_day = 0
        self._wanted = 0.0
        self._watched_s = 0.0
        self._at_s: float | None = None
        self._report_at_s = 0.0

    def count(self, pictures: float) -> None:
        self._wanted += pictures

    def advance(self, now_s: float) -> None:
        if self._at_s is None:
            self._at_s = now_s
            self._report_at_s = now_s + KNOWN_AFTER_S
        fading = exp((self._at_s - now_s) / DAY_S)
        self._at_s = now_s
        self._wanted *= fading
        self._watched_s = self._watched_s * fading + DAY_S * (1 - fading)
        if now_s >= self._report_at_s:
            self._report_at_s = now_s + HOUR_S
            found = DAY_S * self._wanted / self._watched_s
            if abs(found - self.per_day) > CHANGE * self.per_day:
                self.per_day = int(float(f"{found:.2g}"))
