"""BF-240: a picture that a device has fine-tuned on is never a validation picture there."""

import os
import random
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from bitfleet.datasets import stored_folds
from bitfleet.datasets.captures import DAY_S
from bitfleet.datasets.source import open_folder
from bitfleet.datasets.stored_folds import ASSUMED_FOLDS_FILE, TRAINED_FOLDS_FILE, remember_folds, remembered_folds
from bitfleet.protocol.classifier.feature_sums import HELD_OUT_FOLDS

NOON_S = 1_780_056_000
CLASSES = ("cat", "dog")


class Device:
    """A folder of pictures, of which `trained` has the contents that any fine-tuning has used."""

    def __init__(self, folder: Path) -> None:
        self.data = folder / "data"
        self.work = folder / "work"
        self.work.mkdir()
        self.trained = set()
        self._count = 0

    def add(self, day: int, station: str = "", pictures: int = 12) -> None:
        for _ in range(pictures):
            self._count += 1
            path = self.data / CLASSES[self._count % 2] / station / f"{self._count}.png"
            path.parent.mkdir(parents=True, exist_ok=True)
            Image.frombytes("L", (8, 8), random.Random(self._count).randbytes(64)).save(path)
            date(path, day)

    @property
    def files(self) -> list[Path]:
        return sorted(self.data.rglob("*.png"))

    def of_day(self, day: int) -> list[Path]:
        return [path for path in self.files if path.stat().st_mtime == NOON_S + day * DAY_S]

    def grouped(self):
        return open_folder(self.data).grouped(self.work)

    def validation(self) -> set[bytes]:
        found = self.grouped()
        folds = zip(found.pictures.paths, found.groups.folds_N, strict=True)
        return {path.read_bytes() for path, fold in folds if fold < HELD_OUT_FOLDS}

    def fine_tune(self) -> None:
        found = self.grouped()
        folds = zip(found.pictures.paths, found.groups.folds_N, strict=True)
        self.trained |= {path.read_bytes() for path, fold in folds if fold >= HELD_OUT_FOLDS}
        found.remember_folds(self.work)


def date(path: Path, day: int) -> None:
    os.utime(path, (NOON_S + day * DAY_S,) * 2)


@pytest.fixture
def device(tmp_path) -> Device:
    """It has fine-tuned on days 10 and 13, and validates with day 11."""
    made = Device(tmp_path)
    for day in (10, 11, 13):
        made.add(day)
    made.fine_tune()
    assert made.validation() == {path.read_bytes() for path in made.of_day(11)}
    return made


def test_an_older_card_leaves_the_validation_pictures_as_they_were(device):
    before = device.validation()
    device.add(3)
    assert device.validation() == before


def test_so_does_deleting_the_oldest_day(device):
    before = device.validation()
    for path in device.of_day(10):
        path.unlink()
    assert device.validation() == before


def test_a_new_day_replaces_a_deleted_validation_day(device):
    for path in device.of_day(11):
        path.unlink()
    assert not device.validation()
    device.add(14)
    assert device.validation() == {path.read_bytes() for path in device.of_day(14)}


def test_one_copy_does_not_cost_a_validation_day(device):
    before = device.validation()
    original = device.of_day(10)[0]
    date(Path(shutil.copy(original, original.with_name("copy.png"))), 11)
    assert device.validation() == before


@pytest.mark.parametrize(("pictures", "held_back"), [(2, "days"), (24, "objects")])
def test_a_third_station_validates_only_if_it_has_enough_pictures(tmp_path, pictures, held_back):
    device = Device(tmp_path)
    for day in (10, 11, 12):
        device.add(day, "north")
        device.add(day, "south")
    device.fine_tune()
    device.add(13, "west", pictures)
    assert device.grouped().groups.held_back == held_back
    assert device.validation()
    assert not device.validation() & device.trained


def test_a_single_picture_is_not_counted_as_a_further_day(device):
    device.add(20, pictures=1)
    assert device.grouped().groups.count() == 3
    device.add(20, pictures=3)
    assert device.grouped().groups.count() == 4


def test_a_fleet_of_one_day_validates_with_the_next(tmp_path):
    device = Device(tmp_path)
    device.add(10, pictures=40)
    device.fine_tune()
    device.add(11)
    assert device.grouped().groups.held_back == "days"
    assert device.validation() == {path.read_bytes() for path in device.of_day(11)}


def test_a_damaged_record_is_replaced_by_the_present_folds_until_the_next_fine_tuning(device):
    before = device.validation()
    device.grouped().assume_folds(device.work)
    assert not (device.work / ASSUMED_FOLDS_FILE).exists()
    (device.work / TRAINED_FOLDS_FILE).write_bytes(bytes(100))
    device.grouped().assume_folds(device.work)
    assert (device.work / ASSUMED_FOLDS_FILE).exists()
    device.add(3)
    assert device.validation() == before
    device.fine_tune()
    assert not (device.work / ASSUMED_FOLDS_FILE).exists()
    assert device.validation() == before


def test_files_with_one_name_size_and_time_are_told_apart(tmp_path):
    paths = [tmp_path / name / "1.bmp" for name in CLASSES]
    for path in paths:
        path.parent.mkdir()
        path.write_text(path.parent.name)
        date(path, 10)
    remember_folds(tmp_path, paths[:1], np.array([0]))
    remember_folds(tmp_path, paths, np.array([0, 5]))
    assert remembered_folds(tmp_path, paths).tolist() == [0, 5]


def change_at_random(device: Device, rng: random.Random, deleted: list[bytes]) -> None:
    day = rng.randrange(20)
    station = rng.choice(["", "", "north", "south", "west"])
    some = rng.sample(device.files, rng.choice([1, 5, len(device.files) // 3]))
    action = rng.choice(["add", "add", "delete", "restore", "move", "copy"])
    if action == "add" or len(device.files) < 24:
        device.add(day, station)
        return
    contents = deleted[-6:] if action == "restore" else [path.read_bytes() for path in some]
    if action in {"delete", "move"}:
        deleted += contents
        for path in some:
            path.unlink()
    for content in () if action == "delete" else contents:
        path = device.data / rng.choice(CLASSES) / station / f"{rng.getrandbits(30)}.png"
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(content)
        date(path, day)


@pytest.mark.scenario
@pytest.mark.parametrize("seed", range(12))
def test_no_history_validates_with_a_trained_picture(tmp_path, seed):
    rng = random.Random(seed)
    device = Device(tmp_path)
    stored_folds.offer_fold_order(device.work, seed % 4)
    device.add(10, pictures=24)
    deleted = []
    validated = 0
    for _ in range(15):
        if rng.random() < 0.4:
            device.fine_tune()
        change_at_random(device, rng, deleted)
        validation = device.validation()
        assert not validation & device.trained
        validated += bool(validation and device.trained)
    assert validated
