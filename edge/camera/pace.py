"""Count how often a camera classifies, and hold it to what its energy budget allows."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import exp
from typing import Final

from protocol.costs.budget import most_pictures

DAY_S: Final = 86_400.0
SAVED_S: Final = 3600.0
"""A quiet camera saves up this much of its allowance, so that it can follow a visit closely."""
KNOWN_AFTER_S: Final = 600.0
"""A shorter count says little about a day."""
CHANGE: Final = 0.1
"""The reported rate changes only by this fraction or more, at most once an hour, so it does not reveal visits."""
NEWEST_SHARE: Final = 0.1
"""The weight of the newest picture in the mean time of a picture."""


class Pace:
    """A token bucket for inferences, and a moving average of how many are wanted.

    Attributes:
        most_per_day: the limit; 0 for none.
        per_day: the reported rate; 0 until it is known.
        picture_s: the mean processor time of a picture; 0 before the first.
    """

    def __init__(self) -> None:
        self.most_per_day = self.per_day = 0
        self._tokens, self._wanted, self._watched_s = 1.0, 0.0, 0.0
        self._at_s: float | None = None
        self._report_at_s = 0.0
        self.picture_s = 0.0
        self._is_ample = False

    @contextmanager
    def timing(self) -> Iterator[None]:
        """Time the classification of one picture."""
        began_s = time.process_time()
        yield
        took_s = time.process_time() - began_s
        self.picture_s += (took_s - self.picture_s) * (NEWEST_SHARE if self.picture_s else 1.0)

    def fit(self, above_idle_j: float, core_w: float) -> None:
        """Set the limit from a budget, as the aggregator does for a camera in a fleet."""
        if not self.picture_s:
            return
        most = most_pictures(above_idle_j, 1000 * self.picture_s * core_w)
        self._is_ample |= not self.most_per_day  # the owner hears of the limit once it holds a picture back
        if abs(most - self.most_per_day) > CHANGE * self.most_per_day:
            self.most_per_day = most

    def count(self) -> None:
        """Count a picture that the camera would classify if it had no limit."""
        self._wanted += 1

    def take(self) -> bool:
        """Return whether a picture may be classified now, and if so, charge it to the allowance."""
        is_allowed = not self.most_per_day or self._tokens >= 1
        self._tokens -= is_allowed and bool(self.most_per_day)
        self._is_ample &= is_allowed
        return is_allowed

    def advance(self, now_s: float) -> None:
        if self._at_s is None:
            self._at_s, self._report_at_s = now_s, now_s + KNOWN_AFTER_S
        passed_s, self._at_s = now_s - self._at_s, now_s
        per_s, fading = self.most_per_day / DAY_S, exp(-passed_s / DAY_S)
        self._tokens = min(self._tokens + passed_s * per_s, max(1.0, SAVED_S * per_s))
        self._wanted, self._watched_s = self._wanted * fading, self._watched_s * fading + DAY_S * (1 - fading)
        if now_s >= self._report_at_s:
            self._report_at_s, found = now_s + SAVED_S, DAY_S * self._wanted / self._watched_s
            if abs(found - self.per_day) > CHANGE * self.per_day:
                self.per_day = int(float(f"{found:.2g}"))

    @property
    def note(self) -> str:
        """A sentence for the owner if the camera has to look less often."""
        if not self.most_per_day or self._is_ample:
            return ""
        return f"to stay within its energy budget, this camera classifies at most {self.most_per_day:,} pictures a day"
