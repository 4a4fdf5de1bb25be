"""`learn`, agents and `pick` agree on which pictures of a card or a survey have labels."""

from pathlib import Path

import pytest

from bitfleet.commands import pick
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source_layout import RECORD_FILE, unlabelled_files
from bitfleet.edge.inference.sources import stored


def fill(folder: Path, *names: str) -> list[Path]:
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).touch()
    return [folder / name for name in names]


@pytest.mark.parametrize("place", ["DCIM/100MEDIA", "DCIM 2", "101_BTCF", "100EK113 (1)", "north/DCIM/100RCNX"])
def test_a_cameras_folder_beside_classes_is_unlabelled(tmp_path: Path, place: str) -> None:
    labelled = fill(tmp_path, "cat/1.jpg", "fox/2.jpg")
    unlabelled = fill(tmp_path, f"{place}/3.jpg")
    fill(tmp_path, "SETUP.BIN")
    assert unlabelled_files(tmp_path) == unlabelled
    assert pick._files(tmp_path) == (unlabelled, labelled)


@pytest.mark.parametrize("places", [("100MEDIA", "101MEDIA"), ("Camera", "Screenshots"), ("100RCNX",)])
def test_a_file_at_the_top_hides_nothing_of_a_card(tmp_path: Path, places: tuple[str, ...]) -> None:
    pictures = fill(tmp_path, *(f"DCIM/{place}/1.jpg" for place in places), "logo.jpg")
    assert pick._files(tmp_path) == (pictures, [])


def test_pick_names_the_split_that_is_learned(tmp_path: Path) -> None:
    labelled = fill(tmp_path, "train/cat/1.jpg", "train/fox/2.jpg", "test/cat/3.jpg", "test/fox/4.jpg")
    assert f"{tmp_path}/train/CLASS" in pick._advice(tmp_path, labelled)


def test_pick_reads_a_label_file_too(tmp_path: Path) -> None:
    *labelled, other = fill(tmp_path, "a1.jpg", "a2.jpg", "a3.jpg")
    (tmp_path / "labels.csv").write_text("image,label\na1.jpg,cat\na2.jpg,fox\n")
    assert pick._files(tmp_path) == ([other], labelled)


def test_either_level_can_be_the_classes_and_a_message_says_how_to_choose(tmp_path: Path) -> None:
    fill(tmp_path, "north/cat/1.jpg", "north/fox/2.jpg", "south/cat/3.jpg", "south/owl/4.jpg")
    unlabelled = fill(tmp_path, "south/unlabelled/5.jpg")
    upper = open_source(tmp_path)
    assert upper.class_names == ["north", "south"]
    assert f"{tmp_path}#subfolders" in upper.doubts[0]
    lower = open_source(Path(f"{tmp_path}#subfolders"))
    assert (lower.class_names, lower.labels_N.tolist(), lower.doubts) == (["cat", "fox", "owl"], [0, 0, 1, 2], [])
    assert unlabelled_files(lower.source) == unlabelled


def test_the_stations_of_a_sorted_folders_only_class_are_no_classes(tmp_path: Path) -> None:
    fill(tmp_path, "empty/north/1.jpg", "empty/south/2.jpg", RECORD_FILE)
    (tmp_path / "fox").mkdir()
    assert open_source(tmp_path).class_names == ["empty"]


def test_cards_alone_are_classes_with_a_doubt(tmp_path: Path) -> None:
    fill(tmp_path, "north/DCIM/100MEDIA/1.jpg", "south/DCIM/100MEDIA/2.jpg")
    assert "If they are stations" in open_source(tmp_path).doubts[0]


@pytest.mark.parametrize("subfolders", [("2024-05-01", "2024-05-02"), ("100MEDIA", "101_BTCF"), ("garden",)])
def test_dates_and_a_single_place_raise_no_doubt(tmp_path: Path, subfolders: tuple[str, ...]) -> None:
    fill(tmp_path, *(f"{name}/{place}/1.jpg" for name in ("cat", "fox") for place in subfolders))
    assert open_source(tmp_path).doubts == []


@pytest.mark.parametrize("place", ["fox/DCIM/100MEDIA", "Fox/DCIM/Camera", "train/fox/DCIM/100MEDIA"])
def test_a_card_in_the_folder_of_a_known_class_is_that_class(tmp_path: Path, place: str) -> None:
    above = place.lower().partition("fox")[0]
    cat, fox, north = fill(tmp_path, f"{above}cat/1.jpg", f"{place}/2.jpg", f"{above}north/DCIM/100MEDIA/3.jpg")
    doubt = open_source(tmp_path).doubts[0]
    assert f"move its pictures out of DCIM, as in {tmp_path / place.partition('/DCIM')[0]}/1.jpg" in doubt
    known = ("cat", "fox")
    assert set(open_source(tmp_path, known=known).pictures.paths) == {cat, fox}
    assert unlabelled_files(tmp_path, known) == [north]
    assert pick._files(tmp_path, known) == ([north], sorted([cat, fox]))
    assert {item.label.lower() for item in stored([tmp_path]).items} >= set(known)


@pytest.mark.parametrize("name", ["100_EURO", "500GRAMS", "470UF16V", "220_OHMS"])
def test_a_number_and_a_unit_are_a_class(tmp_path: Path, name: str) -> None:
    fill(tmp_path, "other/1.jpg", f"{name}/IMG_0001.JPG")
    assert unlabelled_files(tmp_path) == []
