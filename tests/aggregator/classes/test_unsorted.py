"""A folder such as `to sort` holds unlabelled pictures, unless the fleet has it as a class."""

from pathlib import Path

import pytest

from aggregator.classes import Proposal
from aggregator.classes.growing import GrowingList, begun
from edge.data.unlabelled import unlabelled_files

PETS = GrowingList.of(("cat", "dog"), 10)


@pytest.mark.parametrize(
    "name",
    ["to sort", "_ToSort", "to-be-sorted", "Unsorted", "unsorted_photos", "00 Inbox", "TODO", "New folder (2)"],
)
def test_it_becomes_a_class_only_if_the_operator_says_so(name: str) -> None:
    assert begun((Proposal("a", "folders", ("cat", "dog", name), 1),), 10) == PETS
    assert PETS.with_names((name, "fox")).names == ("cat", "dog", "fox")
    assert PETS.asked(("cat", name)).startswith(f"'{name}' is taken as unlabelled. If it is a class: bitfleet model")
    assert PETS.split(name).names == ("cat", "dog", name)


@pytest.mark.parametrize("name", ["sorted", "other", "new", "in tray", "unsorted waste", "unchecked", "task = todo"])
def test_similar_names_are_classes(name: str) -> None:
    assert PETS.with_names((name,)).names == ("cat", "dog", name)


def test_a_fleet_that_has_the_class_keeps_it() -> None:
    waste = GrowingList.of(("glass", "unsorted"), 10)
    assert (waste.with_names(("Unsorted",)), waste.asked(("Unsorted",))) == (waste, "")


def test_its_pictures_teach_lower_rungs_unless_it_is_a_class(tmp_path: Path) -> None:
    for name in ("cat", "to sort"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.png").touch()
    assert unlabelled_files(tmp_path, ("cat", "dog")) == [tmp_path / "to sort/1.png"]
    assert unlabelled_files(tmp_path, ("cat", "To sort")) == []
