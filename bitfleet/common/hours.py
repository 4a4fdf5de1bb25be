"""A daily period in local time, as the settings `hours` and `quiet_hours` give it."""

import re
from dataclasses import dataclass
from datetime import datetime, time
from typing import Final, Self

DAY_MIN: Final = 24 * 60
_TIME: Final = r"([01]?[0-9]|2[0-3]|24(?=:00)):([0-5][0-9])"


@dataclass(frozen=True, slots=True)
class Hours:
    """The period may span midnight. Both ends are minutes after midnight."""

    begin_min: int
    end_min: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `22:00-06:30`. Raises ValueError unless the text has two different times of day."""
        if found := re.fullmatch(f"{_TIME} ?[-–] ?{_TIME}", text):
            begin_min = 60 * int(found[1]) + int(found[2])
            end_min = 60 * int(found[3]) + int(found[4])
            if begin_min != end_min:
                return cls(begin_min, end_min)
        raise ValueError("expected two different times of day, for example 22:00-06:30")

    def __str__(self) -> str:
        return "-".join(f"{minutes // 60:02}:{minutes % 60:02}" for minutes in (self.begin_min, self.end_min))

    def contains(self, now: time) -> bool:
        length_min = (self.end_min - self.begin_min) % DAY_MIN or DAY_MIN
        return (60 * now.hour + now.minute - self.begin_min) % DAY_MIN < length_min

    def seconds_to_end(self, now: time) -> float:
        minutes = (self.end_min - 60 * now.hour - now.minute) % DAY_MIN or DAY_MIN
        return 60 * minutes - now.second - now.microsecond / 1e6

    def opens_at(self, now: float) -> float:
        """Return the Unix time at which the period next begins, or 0 if `now` is within it."""
        if self.contains(_local(now)):
            return 0.0
        at = now - now % 60
        while not self.contains(_local(at)):  # minute by minute, since daylight saving time skips and repeats hours
            at += 60
        return at


def _local(at: float) -> time:
    return datetime.fromtimestamp(at).time()  # noqa: DTZ006 (this machine's time zone)
