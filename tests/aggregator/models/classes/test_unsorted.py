"""A folder such as `to sort` holds unlabelled pictures, unless the fleet has it as a class."""

from pathlib import Path

import pytest

from bitfleet.aggregator.models.classes.growing import GrowingList, begun
from bitfleet.aggregator.models.classes.lists import Proposal
from bitfleet.datasets.source_layout import unlabelled_files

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


@pytest.mark.parametrize("name", ["100GEDSC", "100EPSON (1)", "100_EURO"])
def test_an_ambiguous_name_is_a_class_only_in_the_first_list(name: str) -> None:
    first = begun((Proposal("a", "folders", ("cat", "dog", name), 1),), 10)
    assert first.names == (name, "cat", "dog")
    assert first.ambiguous == (name,)
    assert first.asked((name, "cat")) == ""
    assert PETS.with_names((name, "fox")).names == ("cat", "dog", "fox")
    assert PETS.asked(("cat", name)).startswith(f"'{name}' is taken as unlabelled. If it is a class: bitfleet model")


def test_an_ambiguous_class_returns_with_its_pictures() -> None:
    notes = GrowingList.of(("100_EURO", "20_EURO", "50_EURO"), 10)
    assert notes.without_unused({0}, ()).with_names(("100_EURO",)) == notes


@pytest.mark.parametrize(
    ("fleet", "is_unlabelled"), [((), False), (("cat", "dog"), True), (("cat", "100GEDSC"), False)]
)
def test_an_agent_follows_its_fleet_whichever_release_made_the_list(
    tmp_path: Path, fleet: tuple[str, ...], is_unlabelled: bool
) -> None:
    for name in ("cat", "100GEDSC"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.png").touch()
    assert unlabelled_files(tmp_path, fleet) == [tmp_path / "100GEDSC/1.png"] * is_unlabelled


def test_its_pictures_teach_lower_rungs_unless_it_is_a_class(tmp_path: Path) -> None:
    for name in ("cat", "to sort"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "1.png").touch()
    assert unlabelled_files(tmp_path, ("cat", "dog")) == [tmp_path / "to sort/1.png"]
    assert unlabelled_files(tmp_path, ("cat", "To sort")) == []
