"""A device's test pictures never teach, however they are arranged."""

import shutil
from pathlib import Path

import pytest
from PIL import Image

from bitfleet.datasets.dataset import NoLabels
from bitfleet.datasets.test_split import find_copies, open_tests, open_training, state_of_tests, why_untested


def put(top: Path, *folders: str) -> None:
    for shade, folder in enumerate(folders):
        (top / folder).mkdir(parents=True)
        Image.new("L", (8, 8), shade).save(top / folder / "1.png")


@pytest.mark.parametrize("place", ["", "train/"])
@pytest.mark.parametrize("tested", [["cat"], ["cat", "dog"], ["fox"]])
def test_test_pictures_are_found_and_not_learned(tmp_path: Path, place: str, tested: list[str]) -> None:
    put(tmp_path, f"{place}cat", f"{place}dog", *(f"test/{name}" for name in tested))
    training = open_training(tmp_path)
    assert (list(training.class_names), len(training.pictures)) == (["cat", "dog"], 2)
    assert open_tests(tmp_path, state_of_tests(tmp_path, training))[1] == tested


@pytest.mark.parametrize(
    ("folders", "cause"),
    [(["test/cat", "test/dog"], "only test pictures"), (["test"], "need a folder for each class")],
)
def test_a_test_folder_alone_teaches_nothing(tmp_path: Path, folders: list[str], cause: str) -> None:
    put(tmp_path, *folders)
    with pytest.raises(NoLabels, match=cause):
        open_training(tmp_path)


def test_a_class_of_the_fleet_may_be_called_test(tmp_path: Path) -> None:
    put(tmp_path, "test")
    assert list(open_training(tmp_path, ("control", "test")).class_names) == ["test"]


@pytest.mark.parametrize(("place", "outcome"), [("", "is learned as a class"), ("train/", "is not used")])
def test_test_pictures_without_class_folders_are_explained(tmp_path: Path, place: str, outcome: str) -> None:
    put(tmp_path, f"{place}cat", f"{place}dog", "test")
    training = open_training(tmp_path)
    assert not state_of_tests(tmp_path, training)
    assert why_untested(training).startswith(f"{tmp_path / 'test'} {outcome}; test pictures need a folder")


def test_a_copy_is_found_under_any_name(tmp_path: Path) -> None:
    put(tmp_path, "cat", "dog", "test/cat", "test/dog")
    copy = shutil.copy(tmp_path / "cat" / "1.png", tmp_path / "test" / "dog" / "other.png")
    assert find_copies(sorted((tmp_path / "test").rglob("*.png")), tmp_path) == {copy}
