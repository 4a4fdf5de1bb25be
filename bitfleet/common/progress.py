"""Progress callbacks for long-running work, and estimates of the time left."""

from collections.abc import Callable
from typing import Final

from bitfleet.common.number_formats import span

LINE_EVERY_S: Final = 10.0
"""A log that is silent for much longer looks like a hang."""
QUIET_SHARE: Final = 0.25
"""A service stays quiet for this share of a step's time so far, so that an hour of training takes about 20 lines."""

Progress = Callable[[int, int], None]
"""Called with the number of completed items and the total."""


def ignore(done: int, total: int) -> None:
    """Show no progress."""


class StepTimer:
    """Follows a step of long work, and estimates its remaining time from its speed so far."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._begin("", None)

    def _begin(self, step: str, fraction: float | None) -> None:
        self.step = step
        self.fraction = fraction
        self.began_s = self._first_s = self._updated_s = self._clock()
        self._first_fraction = fraction or 0.0

    def update(self, step: str, fraction: float | None) -> None:
        """Note how much of a step is done, if that is known. If it is less than before, the step has begun again."""
        if step != self.step or (fraction or 0.0) < (self.fraction or 0.0):
            self._begin(step, fraction)
        elif fraction and not self.fraction:  # what came before, such as loading, says nothing about the speed
            self.fraction = self._first_fraction = fraction
            self._first_s = self._clock()
        elif fraction != self.fraction:
            self.fraction = fraction
            self._updated_s = self._clock()

    def __str__(self) -> str:
        gained = (self.fraction or 0.0) - self._first_fraction
        if self.fraction is None or self.fraction >= 1 or gained <= 0:
            return f"{self.step} ({span(self._clock() - self.began_s)} so far)"
        left_s = (self._updated_s - self._first_s) * (1 - self.fraction) / gained
        return f"{self.step}: {self.fraction:.0%}, about {span(max(1, round(left_s)))} left"


class ProgressLog:
    """Writes a service's progress as occasional lines: none for a short step, and fewer the longer a step takes."""

    def __init__(self, write: Callable[[str], object], clock: Callable[[], float]) -> None:
        self._write = write
        self._clock = clock
        self._timer = StepTimer(clock)
        self._written_s = clock()

    def update(self, step: str, fraction: float) -> None:
        self._timer.update(step, fraction)
        now_s = self._clock()
        quiet_s = now_s - max(self._written_s, self._timer.began_s)
        if fraction < 1 and quiet_s >= max(LINE_EVERY_S, QUIET_SHARE * (now_s - self._timer.began_s)):
            self._written_s = now_s
            self._write(str(self._timer))
