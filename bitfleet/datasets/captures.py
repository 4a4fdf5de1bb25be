"""What a picture file reveals about when and where it was taken: its name, its times, and how it looks.

Times are datetimes without a zone, as this machine's clock shows them. In the hour that repeats when the clocks go
back, their `fold` keeps the two apart.
"""

import os
import re
import time
import unicodedata
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from hashlib import blake2b, file_digest, sha256
from math import inf, nan
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt
from PIL import ExifTags, Image

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.parallel import decoded
from bitfleet.datasets.picture_file import quietly, read_picture

# --- When a picture was taken, according to its name, its EXIF data or its file ---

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


def _time_in_exif(path: Path, zone: timezone | None = None) -> Taken | None:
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


def _time_of_file(path: Path) -> Taken | None:
    try:
        return from_unix_time(path.stat().st_mtime)
    except (OSError, OverflowError, ValueError):
        return None


# --- Names and thumbnails ---

DAY_S: Final = 86_400
EARLIEST_S: Final = datetime(2001, 1, 1, tzinfo=UTC).timestamp()
"""Clocks that were not set begin in 1970, 1980 or 2000."""
MOST_AHEAD_S: Final = 365 * DAY_S
"""This device's clock may be slow by this much, if it stood still while the power was off."""
LOOKS_FILE: Final = "captures"
"""The cache of `Looks`, in the agent's work folder."""
FROM_CAMERA: Final = re.compile(r"(\d{8,18})-[0-9a-f]{8}\.jpg")
"""The name that the camera gives a picture. Its file's time is when it was taken."""
_PREFIX: Final = re.compile(r"([^\W\d_][^\W_]*)[-_ ]")
TAG_LETTERS: Final = 8
"""Sorting adds an underscore and this many letters to a name that is taken."""
_TAG: Final = re.compile(rf"_[a-z]{{{TAG_LETTERS}}}(?=\.\w+$)")
_SERIAL_NAME: Final = re.compile(r"[A-Z][A-Z\d]{3}\d{4}(?![^\W_])(?!.*\d{3})")
"""How cameras number each card's pictures (DCF), as in `IMAG0001 (2).JPG`. Another number would count an object's."""
_SIDE: Final = 8
_RECORD: Final = np.dtype([("key", "V16"), ("taken_s", "<f8"), ("look", "u1", _SIDE * _SIDE), ("check", "V4")])


def are_possible(times_N: npt.NDArray[np.float64]) -> npt.NDArray[np.bool_]:
    """Mark the times that a correct clock can have shown."""
    now_s = time.time()
    latest_s = now_s + MOST_AHEAD_S if now_s >= EARLIEST_S else inf
    return (times_N >= EARLIEST_S) & (times_N <= latest_s)


def prefix_of(name: str) -> str:
    """Return the first word of a name like `gate2_0815.jpg`, unless it is a date or a picture's own number."""
    found = _PREFIX.match(_TAG.sub("", name))
    if found is None or _SERIAL_NAME.match(name) or time_in_name(found[1]):
        return ""
    return found[1].lower()


class Looks:
    """The EXIF time and a grey thumbnail of each picture, cached in a file because that takes a decoding.

    Without `decodes`, only the cache is read, and other pictures have no time and a thumbnail of noise.

    Attributes:
        taken_N: NaN where there is no EXIF time.
        looks_NL: uint8[N, 64].
    """

    def __init__(self, paths: Sequence[Path], cache: Path | None, *, decodes: bool = True) -> None:
        known = {each["key"].tobytes(): each for each in _read(cache)}
        records = np.zeros(len(paths), _RECORD)
        keys = list(map(_key, paths))
        new = {path: key for path, key in zip(paths, keys, strict=True) if decodes and key not in known}
        made = dict(zip(new, decoded(lambda path: _record(path, new[path]), new, (1, _SIDE, _SIDE)), strict=True))
        for at, (path, key) in enumerate(zip(paths, keys, strict=True)):
            records[at] = known[key] if key in known else made[path] if decodes else _record(None, key)
        if decodes and cache is not None and known.keys() != set(keys):
            with suppress(OSError):  # a full disk must not fail the task
                write_atomic(cache, records.tobytes(), lasting=False)
        self.taken_N = records["taken_s"]
        self.looks_NL = records["look"]


def _key(path: Path) -> bytes:
    """Identify a picture by what stays the same when it moves to another class folder."""
    try:
        found = os.stat(path)  # noqa: PTH116 (twice as fast)
    except OSError:
        return bytes(16)
    return blake2b(
        os.fsencode(f"{path.name} {found.st_size} {found.st_mtime_ns} {found.st_ino}"), digest_size=16
    ).digest()


def _read(cache: Path | None) -> list[np.void]:
    try:
        data = cache.read_bytes() if cache else b""
    except OSError:
        return []
    records = np.frombuffer(data, _RECORD, len(data) // _RECORD.itemsize)
    return [each for each in records if _check(each) == each["check"].tobytes()]


def _check(record: np.void | npt.NDArray[Any]) -> bytes:
    return blake2b(record.tobytes()[:-4], digest_size=4).digest()


def _record(path: Path | None, key: bytes) -> npt.NDArray[Any]:
    record = np.zeros((), _RECORD)
    record["key"], record["taken_s"], record["look"] = key, nan, np.frombuffer(blake2b(key).digest(), np.uint8)
    if path is not None:
        with suppress(DataError):
            record["look"] = read_picture(path, (1, _SIDE, _SIDE)).ravel()
            record["taken_s"] = local_seconds(_time_in_exif(path))
    record["check"] = _check(record)
    return record


def local_seconds(taken: Taken | None) -> float:
    return taken.local_s if taken else nan


def time_for_table(path: Path) -> str:
    """Return the local time of the EXIF data, the name or the file, or only the day if none has a time on it."""
    named = None if FROM_CAMERA.fullmatch(path.name) else time_in_name(path.name)
    stated = [taken for taken in (_time_in_exif(path), named) if taken and are_possible(np.array(taken.local_s))]
    if not stated:
        return str(_time_of_file(path) or "")
    return str(stated[0].completed_by(stated[-1]).completed_by(_time_of_file(path)))


# --- Recognizing a file after it has been renamed, moved, copied or tagged ---

_JPEG_START: Final = b"\xff\xd8"
_JPEG_END: Final = b"\xff\xd9"
_START_OF_SCAN: Final = b"\xff\xda"


def identity_of(path: Path) -> bytes:
    """Hash a JPEG's pixel data and the time when it was taken, or the whole of any other file. Raises OSError."""
    with path.open("rb") as file:
        if file.read(len(_JPEG_START)) != _JPEG_START:
            file.seek(0)
            return file_digest(file, "sha256").digest()
        data = file.read()
    taken_s = local_seconds(_time_in_exif(path, UTC))  # the same in every zone
    return sha256(_without_metadata(data) + str(taken_s).encode()).digest()


def _without_metadata(segments: bytes) -> bytes:
    """Skip the segments before the first scan, each of which has a marker and a length, and what follows the end."""
    at = 0
    while segments.startswith(b"\xff", at) and not segments.startswith(_START_OF_SCAN, at):
        at += 2 + int.from_bytes(segments[at + 2 : at + 4])
    if not segments.startswith(_START_OF_SCAN, at):
        return segments
    return segments[at:].partition(_JPEG_END)[0]
