"""What a picture file reveals about when and where it was taken: its name, its EXIF time, and how it looks."""

import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from hashlib import blake2b
from math import inf, nan
from pathlib import Path
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.dataset import DataError
from bitfleet.datasets.parallel import decoded
from bitfleet.datasets.picture_file import read_picture
from bitfleet.datasets.picture_times import Taken, time_in_exif, time_in_name, time_of_file

DAY_S: Final = 86_400
EARLIEST_S: Final = datetime(2001, 1, 1, tzinfo=UTC).timestamp()
"""Clocks that were not set begin in 1970, 1980 or 2000."""
MOST_AHEAD_S: Final = 365 * DAY_S
"""This device's clock may be slow by this much, if it stood still while the power was off."""
FILE: Final = "captures"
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
            record["taken_s"] = local_seconds(time_in_exif(path))
    record["check"] = _check(record)
    return record


def local_seconds(taken: Taken | None) -> float:
    return taken.local_s if taken else nan


def time_for_table(path: Path) -> str:
    """Return the local time of the EXIF data, the name or the file, or only the day if none has a time on it."""
    named = None if FROM_CAMERA.fullmatch(path.name) else time_in_name(path.name)
    stated = [taken for taken in (time_in_exif(path), named) if taken and are_possible(np.array(taken.local_s))]
    if not stated:
        return str(time_of_file(path) or "")
    return str(stated[0].completed_by(stated[-1]).completed_by(time_of_file(path)))
