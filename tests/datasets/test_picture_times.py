"""Times in names are read whole and in the local zone, also in the nights when the clocks change."""

import os
import random
import time
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path

import numpy as np
import pytest
from PIL import ExifTags, Image

from bitfleet.datasets.captures import time_for_table, time_in_name
from bitfleet.datasets.groups import Groups, groups_of

pytestmark = [pytest.mark.quick, pytest.mark.usefixtures("_in_sydney")]


@pytest.fixture
def _in_sydney() -> Iterator[None]:
    """Ten hours ahead of UTC, and eleven from 5 October 2025. On 6 April 2025, the hour after 02:00 came twice."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TZ", "AEST-10AEDT,M10.1.0,M4.1.0/3")
        time.tzset()
        yield
    time.tzset()


def unix_s(moment: str) -> int:
    return int(datetime.fromisoformat(moment).timestamp())


def write_picture(path: Path, modified_s: int, exif_time: str = "") -> Path:
    exif = Image.Exif()
    if exif_time:
        exif.get_ifd(ExifTags.IFD.Exif)[ExifTags.Base.DateTimeOriginal] = exif_time
    path.parent.mkdir(exist_ok=True)
    Image.frombytes("L", (8, 8), random.Random(path.name).randbytes(64)).save(path, exif=exif)
    os.utime(path, (modified_s, modified_s))
    return path


NAMES = {
    "2025-07-29 21:02:06": [
        "trap_2025_07_29__21_02_06_HDR0",
        "2025-07-29_21h02m06s",
        "vlcsnap-2025-07-29-21h02m06s123",
        "2025-07-29 at 21.02.06",
        "Screenshot 2025-07-29 at 9.02.06\u202fPM",
        "Captura 2025-07-29 a las 9.02.06 p. m.",
        "Capture 2025-07-29 a\u0300 21.02.06",
        "IMG_20250729_210206123",
        "20250729210206",
        "20250729_210206-0100",
        "2025-07-29_21-02-06-01",
        "2025-07-29_21-02-06_zebra",
        "cam_01_02_2025_07_29_21_02_06",
        "2025-07-29T11:02:06.250Z",
        "20250729_110206_UTC",
        "2025-07-29T13-02-06+0200",
        "2025-07-29T06:02:06-05:00",
        "PXL_20250729_110206123",
        "1753786926",
        "frame_1753786926250",
    ],
    "2025-07-29 09:02:06": ["2025-07-29_9-02-06", "2025-07-29_09-02-06_pm10", "2025-07-28T23:02:06Z"],
    "2025-07-29 00:02:06": ["2025-07-29 12.02.06 AM", "2025-07-29_00-02-06_amsel"],
    "2025-07-29 21:02:00": ["20250729_2102", "2025-07-29 21h02"],
    "2025-07-29": ["2025-07-29", "IMG-20250729-WA0012", "20250729_00012", "2025-07-29_7", "2025-07-29 下午9.02.06"],
    "2025-04-06 02:30:00": ["20250405T153000Z", "20250405T163000Z", "20250406_023000"],
    "2025-10-05 02:30:00": ["20251005_023000"],  # from a camera without summer time
    "2025-10-05 03:00:00": ["20251004T160000Z"],
    "None": ["29-07-2025_10-02-06", "IMG_0815"],
}


@pytest.mark.parametrize(("name", "expected"), [(name, local) for local, names in NAMES.items() for name in names])
def test_a_time_in_a_name_is_read_whole_and_as_local_time(name: str, expected: str) -> None:
    assert str(time_in_name(f"{name}.jpg")) == expected


@pytest.mark.parametrize(
    ("name", "exif_time", "expected"),
    [
        ("2025-07-29_dusk.jpg", "", "2025-07-29 08:15:30"),
        ("2025-07-28_dusk.jpg", "", "2025-07-28"),
        ("2025-07-28_00-00-00.jpg", "", "2025-07-28 00:00:00"),
        ("2025-07-28_dusk.jpg", "2025:07:28 19:00:01", "2025-07-28 19:00:01"),
        ("2025-07-28_19-00-02.jpg", "2025:07:28   :  :  ", "2025-07-28 19:00:02"),
        ("00000012-20240101.jpg", "", "2025-07-29 08:15:30"),
        ("1.jpg", "1753786926250", "2025-07-29 21:02:06"),
        ("day3.jpg", "", "2025-07-29 08:15:30"),
    ],
)
def test_the_table_invents_no_midnight(tmp_path: Path, name: str, exif_time: str, expected: str) -> None:
    path = write_picture(tmp_path / name, unix_s("2025-07-29 08:15:30+10:00"), exif_time)
    assert time_for_table(path) == expected


def group(folder: Path, name: str, times_s: list[int]) -> Groups:
    """Group a picture of each of two classes for each time."""
    paths = [
        write_picture(folder / str(label) / name.format(unix_s=each + label, at=2 * at + label), each + label)
        for at, each in enumerate(times_s)
        for label in (0, 1)
    ]
    return groups_of(paths, np.arange(len(paths)) % 2)


TIMED_NAMES = pytest.mark.parametrize("name", ["{unix_s}.jpg", "{at:08}-0123abcd.jpg"])


@TIMED_NAMES
@pytest.mark.parametrize(
    ("midnight", "hours"),
    [("2025-01-10 00:00+11:00", 24), ("2025-04-06 00:00+11:00", 25), ("2025-10-05 00:00+10:00", 23)],
)
def test_a_local_day_is_one_group(tmp_path: Path, name: str, midnight: str, hours: int) -> None:
    found = group(tmp_path, name, [unix_s(midnight) + 1800 + 3600 * hour for hour in range(hours + 12)])
    assert found.held_back == "days"
    assert found.groups_N.tolist() == [0] * 2 * hours + [1] * 2 * 12


@TIMED_NAMES
def test_visits_are_neither_split_nor_joined_when_the_clocks_go_back(tmp_path: Path, name: str) -> None:
    change_s = unix_s("2025-04-06 03:00+11:00")
    times_s = [change_s - 3, change_s + 3, change_s - 1800, change_s + 1800, change_s + 900]
    assert group(tmp_path, name, times_s).groups_N.tolist() == [0, 0, 0, 0, 4, 4, 6, 6, 8, 8]


def test_names_with_only_a_date_take_their_visits_from_the_files(tmp_path: Path) -> None:
    times_s = [unix_s("2025-07-29 08:00+10:00") + 600 * at for at in range(4)]
    assert group(tmp_path, "2025-07-29_n{at}.jpg", times_s).groups_N.tolist() == [0, 0, 2, 2, 4, 4, 6, 6]
