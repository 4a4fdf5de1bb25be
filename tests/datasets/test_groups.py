"""Pictures of one day, object or visit are held back together (BF-160)."""

import os
import random
from collections import defaultdict

import numpy as np
import pytest
from PIL import ExifTags, Image

from bitfleet.datasets import captures, stored_folds
from bitfleet.datasets.captures import DAY_S, time_in_name
from bitfleet.datasets.groups import groups_of
from bitfleet.edge.inference.sorting import tag_of
from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS
from bitfleet.protocol.wire.messages import FOLD_ORDERS

pytestmark = pytest.mark.quick
NOON_S = 1_780_056_000
COUNT = 48


@pytest.fixture
def grouped(tmp_path):
    """Write pictures of two classes, and group them. Each argument is a function of the picture's number."""

    def write(name_of, *, time_of=lambda _: NOON_S, look_of=lambda at: at, exif_of=None):
        paths = [tmp_path / ("cat", "dog")[at // 6 % 2] / name_of(at) for at in range(COUNT)]
        for at, path in enumerate(paths):
            path.parent.mkdir(parents=True, exist_ok=True)
            exif = Image.Exif()
            if exif_of:
                exif.get_ifd(ExifTags.IFD.Exif)[ExifTags.Base.DateTimeOriginal] = exif_of(at)
            Image.frombytes("L", (8, 8), random.Random(look_of(at)).randbytes(64)).save(path, exif=exif)
            os.utime(path, (time_of(at), time_of(at)))
        return groups_of(paths, np.arange(COUNT) // 6 % 2, tmp_path / captures.LOOKS_FILE)

    return write


def stay_together(found, size: int) -> bool:
    folds = defaultdict(set)
    for at, fold in enumerate(found.folds_N.tolist()):
        folds[at // size].add(fold)
    return all(len(each) == 1 for each in folds.values()) and len(set(found.folds_N.tolist())) > 1


@pytest.mark.parametrize(
    ("name", "held_back"),
    [
        ("IMG_2026050{}_1200{:02}.jpg", "days"),
        ("Photo 2026-05-0{} at 12.{:02}.jpg", "days"),
        ("2026-05-0{}/{}.jpg", "days"),
        ("2026/05/0{}/{}.jpg", "days"),
        ("trap_day{}_{}.jpg", "days"),
        ("1780{}00000{:03}.jpg", "days"),
        ("meter {}/{}.jpg", "objects"),
        ("gate{}_{}.jpg", "objects"),
    ],
)
def test_days_and_objects_are_read_from_names(grouped, name, held_back):
    found = grouped(lambda at: name.format(1 + at // 12, at))
    assert (found.held_back, len(set(found.groups_N.tolist()))) == (held_back, 4)
    assert stay_together(found, 12)


def test_days_are_read_from_exif_when_the_files_were_copied(grouped):
    found = grouped("{}.jpg".format, exif_of=lambda at: f"2026:05:0{1 + at // 12} 12:00:{at:02}")
    assert found.held_back == "days"
    assert stay_together(found, 12)


def test_days_are_those_of_the_files_if_nothing_else_is_known(grouped):
    found = grouped("{}.jpg".format, time_of=lambda at: NOON_S + at // 12 * DAY_S)
    assert found.held_back == "days"
    assert stay_together(found, 12)


@pytest.mark.parametrize("start_s", [NOON_S, NOON_S + DAY_S // 2 - 20], ids=["at noon", "over midnight"])
def test_undated_pictures_that_were_copied_together_claim_nothing(grouped, start_s):
    found = grouped("{}.jpg".format, time_of=lambda at: start_s + at)
    assert found.held_back == ""
    assert len(set(found.folds_N.tolist())) > 4


def test_a_day_for_each_class_claims_nothing(grouped):
    assert grouped(lambda at: f"2026-05-0{1 + at // 6 % 2} {at}.jpg").held_back == ""


def test_words_that_mark_copies_are_no_sites(grouped):
    found = grouped(lambda at: f"{('plain', 'bright', 'dark')[at % 3]}_{at // 3}.jpg", look_of=lambda at: at // 3)
    assert found.held_back == ""
    assert stay_together(found, 3)


@pytest.mark.parametrize(
    "name", ["IMAG{:04}_{}.JPG", "frame{}_{}.jpg", "IMAG{0:04} ({2}).JPG", "DSCF{0:04}_{2}.JPG", "DSC{:05} - {}.JPG"]
)
def test_the_numbers_of_several_cards_are_no_sites(grouped, name):
    def name_of(at: int) -> str:
        return name.format(at % 6, tag_of(bytes([at, 7] * 4)), at // 6)

    found = grouped(name_of, time_of=lambda at: NOON_S + at // 12 * DAY_S)
    assert found.held_back == "days"
    assert stay_together(found, 12)


@pytest.mark.parametrize("name", ["gate2_0815_kqzvhtmb.jpg", "gate2_entrance_7.jpg", "MTR01234_0001.JPG"])
def test_a_site_stays_one_beside_a_tag_or_a_number(name):
    assert captures.prefix_of(name) == name.partition("_")[0].lower()


def test_the_visits_of_one_day_stay_together(grouped):
    found = grouped(lambda at: f"20260501_12{at // 6:02}{at % 6:02}.jpg")
    assert found.held_back == ""
    assert stay_together(found, 6)


def test_the_visits_of_a_camera_stay_together(grouped):
    found = grouped("{:08}-0123abcd.jpg".format, time_of=lambda at: NOON_S + at // 6 * 60 + at % 6)
    assert found.held_back == ""
    assert stay_together(found, 6)


def test_bursts_stay_together(grouped):
    assert stay_together(grouped("IMG{}.jpg".format, look_of=lambda at: at // 6), 6)


def test_a_day_keeps_its_fold_as_days_are_added(tmp_path):
    paths = [tmp_path / f"2026-05-{1 + at // 2:02} {at}.jpg" for at in range(60)]
    early, late = (groups_of(paths[:count], np.arange(count) % 2).folds_N for count in (10, 60))
    assert early.tolist() == late[:10].tolist()
    assert np.bincount(late).min() >= 4


@pytest.mark.parametrize("kept_bytes", [0, 100, None])
def test_a_damaged_cache_changes_nothing(grouped, tmp_path, kept_bytes):
    before, cache = grouped("{}.jpg".format), tmp_path / captures.LOOKS_FILE
    data = cache.read_bytes()
    cache.write_bytes(data[::-1] if kept_bytes is None else data[:kept_bytes])
    assert grouped("{}.jpg".format).folds_N.tolist() == before.folds_N.tolist()
    assert cache.read_bytes() == data


@pytest.mark.parametrize("name", ["IMG_0815.jpg", "20261340.jpg", "2026-02-30.jpg", "monday7.jpg", "a1780000000b.jpg"])
def test_other_numbers_are_no_dates(name):
    assert time_in_name(name) is None


@pytest.mark.parametrize("year", [1970, 1980, 2000, 2099])
def test_an_impossible_date_is_no_date(grouped, year):
    def date(at: int) -> str:
        return f"{year}:01:01 00:00:{at:02}" if at < 24 else f"2026:05:01 12:00:{at:02}"

    assert grouped("{}.jpg".format, time_of=lambda at: time_in_name(date(at)).local_s).held_back == ""
    assert grouped("{}.jpg".format, exif_of=date).held_back == ""
    assert grouped(lambda at: f"{date(at)}.jpg").held_back == ""


def test_pictures_from_before_the_clock_was_set_join_the_oldest_day(grouped):
    found = grouped("{}.jpg".format, time_of=lambda at: at if at < 12 else NOON_S + at // 12 * DAY_S)
    assert np.bincount(found.groups_N).tolist() == [24, 12, 12]


def folds_of_objects(folder, order: int, count: int) -> list[int]:
    work = folder / str(order)
    stored_folds.offer_fold_order(work, order)
    paths = [folder / f"{at % 2}/meter {at // 2}/2026-05-0{1 + at // 2}.jpg" for at in range(2 * count)]
    return list(groups_of(paths, np.arange(2 * count) % 2, work / captures.LOOKS_FILE).folds_N[::2])


def test_young_devices_fill_all_folds_and_keep_them(tmp_path):
    """BF-240."""
    young, grown = ([folds_of_objects(tmp_path, order, count) for order in range(FOLD_ORDERS)] for count in (2, 6))
    assert sorted(np.ravel(young)) == list(range(FOLDS))
    assert [each[:2] for each in grown] == young
    assert all(min(each[:3]) < HELD_OUT_FOLDS <= each[0] for each in grown)


def test_devices_that_begin_with_the_same_many_objects_hold_back_the_same(tmp_path):
    assert folds_of_objects(tmp_path, 1, 6) == folds_of_objects(tmp_path, 2, 6)
    assert folds_of_objects(tmp_path, 1, 2) == folds_of_objects(tmp_path, 0, 2)
