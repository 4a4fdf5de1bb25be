"""When a picture was taken, according to its name, its EXIF data or its file.

Times are datetimes without a zone, as this machine's clock shows them. In the hour that repeats when the clocks go
back, their `fold` keeps the two apart.
"""

import re
import unicodedata
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Final

from PIL import ExifTags, Image

from bitfleet.datasets.picture_file import quietly

_EPOCH: Final = datetime(1970, 1, 1)  # noqa: DTZ001
_DATE: Final = r"(?<!\d)((?:19|20)\d\d)[-_.:/]?(0[1-9]|1[0-2])[-_.:/]?(0[1-9]|[12]\d|3[01])"
_EXIF_TIME: Final = re.compile(_DATE + r"(?:[-_. T]?([01]\d|2[0-3])[-_.:]?([0-5]\d)(?:[-_.:]?([0-5]\d))?|(?!\d))")
"""Sorting recognizes pictures by this time, so it must stay the same for each picture."""
_DAY_IN_NAME: Final = re.compile(_DATE + r"(?=\D|$|(?:[01]\d|2[0-3])[0-5]\d)")
_CLOCK: Final = re.compile(
    r"""
    [-_.,\s]* (?: (?:t|at|um|om|à|às|alle|a\ las?|klo?|в) [-_.\s]* )?
    (?P<hour> [01]\d | 2[0-3] | (?<=\D) \d (?= [.:h] | [-_]\d\d[-_]\d\d ) ) [-_.:h]?
    (?P<minute> [0-5]\d )
    (?: [-_.:m]? (?P<second> [0-5]\d ) (?: s? [.,]? \d+ | s )? | m? (?!\d) )
    (?: [-_\s]? (?P<half> [ap] ) \.?\s?m (?![^\W_]) )?
    """,
    re.VERBOSE,
)
"""The time that follows a date. Digits after the seconds are fractions, or a counter."""
_ZONE: Final = re.compile(
    r"(?:[-_ ]?(?:utc|gmt))?(?P<sign>[-+])(?P<hours>0\d|1[0-4])(?:[-_:]?(?P<minutes>00|30|45))?(?!\d)"
    r"|(?:z|[-_ ]?(?:utc|gmt)(?![-+]\d))(?![a-z])"
)
_COUNTER: Final = re.compile(r"-[-_\d]+")
"""In `210206-0100`, this may be a counter. It is a zone only in `21:02:06-0100`."""
_YEAR_LAST: Final = re.compile(
    r"(?<!\d)[0-3]\d([-_.])[0-3]\d\1(?:19|20)\d\d[-_. ]\d\d([-_.:]?)\d\d\2\d\d(?!(?:[-_.:]?\d\d){2})"
)
"""In `07-08-2025_10-02-06`, either number may be the month, and `2025_10-02` is no date."""
_IN_UTC: Final = "pxl_"
"""Pixel phones name their pictures in UTC, without saying so."""
_UNIX_TIME: Final = re.compile(r"(?<![0-9a-z])(1[5-9]\d{8})(?:\d{3})?(?![0-9a-z])")
_DAY_NUMBER: Final = re.compile(r"(?<![a-z])day[-_ ]?(\d{1,5})(?!\d)")


@dataclass(frozen=True, slots=True)
class Taken:
    """A local time. Without `has_clock`, only its day is known."""

    local: datetime
    has_clock: bool = True

    @property
    def local_s(self) -> float:
        """The seconds since 1970 on a local clock, so that each day begins at a multiple of 86,400."""
        return (self.local - _EPOCH).total_seconds()

    def __str__(self) -> str:
        return f"{self.local:%Y-%m-%d %H:%M:%S}" if self.has_clock else f"{self.local:%Y-%m-%d}"

    def completed_by(self, other: "Taken | None") -> "Taken":
        """Take a missing time of day from `other`, if that is on the same day."""
        if self.has_clock or other is None or other.local.date() != self.local.date():
            return self
        return other


def from_unix_time(unix_s: float) -> Taken:
    return Taken(datetime.fromtimestamp(unix_s))  # noqa: DTZ006


def from_local_seconds(local_s: float) -> Taken:
    """Undo `Taken.local_s`."""
    return Taken(_EPOCH + timedelta(seconds=local_s))


def time_in_name(name: str) -> Taken | None:
    """Find a date with or without a time, a Unix time, or a day's number, which counts from 1970."""
    name = unicodedata.normalize("NFC", name).lower()
    if (day := _DAY_IN_NAME.search(name)) and not _YEAR_LAST.search(name):
        with suppress(ValueError):
            return _time_on(day)
    if found := _UNIX_TIME.search(name):
        return from_unix_time(int(found[1]))
    if found := _DAY_NUMBER.search(name):
        return Taken(_EPOCH + timedelta(days=int(found[1])), has_clock=False)
    return None


def has_day_number(name: str) -> bool:
    return _DAY_NUMBER.search(name.lower()) is not None


def _time_on(day: re.Match[str]) -> Taken:
    """Read a date and the time after it. Raises ValueError if the month has no such day."""
    midnight = datetime(int(day[1]), int(day[2]), int(day[3]))  # noqa: DTZ001
    clock = _CLOCK.match(day.string, day.end())
    if clock is None:
        return Taken(midnight, has_clock=False)
    hour = int(clock["hour"])
    if clock["half"] and hour <= 12:
        hour = hour % 12 + (12 if clock["half"] == "p" else 0)
    written = midnight.replace(hour=hour, minute=int(clock["minute"]), second=int(clock["second"] or 0))
    if zone := _zone_after(clock):
        return from_unix_time(written.replace(tzinfo=zone).timestamp())
    return Taken(written)


def _zone_after(clock: re.Match[str]) -> timezone | None:
    zone = _ZONE.match(clock.string, clock.end())
    if zone is None:
        return UTC if clock.string.startswith(_IN_UTC) else None
    if _COUNTER.fullmatch(zone[0]) and not (zone["minutes"] and ":" in clock[0]):
        return None
    offset = timedelta(hours=int(zone["hours"] or 0), minutes=int(zone["minutes"] or 0))
    return timezone(-offset if zone["sign"] == "-" else offset)


def time_in_exif(path: Path, zone: timezone | None = None) -> Taken | None:
    """Some phones write a Unix time there, which is converted to `zone`, or else to local time."""
    with suppress(Exception):  # damaged tags raise all kinds, and the picture is usable without them
        with quietly(), Image.open(path) as picture:
            exif = picture.getexif() if "exif" in picture.info or picture.format == "TIFF" else Image.Exif()
            text = str(exif.get_ifd(ExifTags.IFD.Exif).get(ExifTags.Base.DateTimeOriginal, ""))
        if found := _EXIF_TIME.search(text):
            year, month, day, hour, minute, second = (int(part or 0) for part in found.groups())
            return Taken(datetime(year, month, day, hour, minute, second), has_clock=bool(found[4]))  # noqa: DTZ001
        if found := _UNIX_TIME.search(text):
            return Taken(datetime.fromtimestamp(int(found[1]), zone).replace(tzinfo=None))
    return None


def time_of_file(path: Path) -> Taken | None:
    try:
        return from_unix_time(path.stat().st_mtime)
    except (OSError, OverflowError, ValueError):
        return None
