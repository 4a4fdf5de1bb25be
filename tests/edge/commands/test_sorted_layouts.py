"""A sorted folder keeps its layout and its history, whichever release began it, and wherever it is moved."""

import shutil
import sqlite3
from contextlib import closing
from pathlib import Path

import pytest
from support.inputs.colours import BLUE, GREEN, GREY, RED, UNSURE, contents, paint

from bitfleet.datasets.source_layout import RECORD_FILE
from bitfleet.edge.inference.sort_record import station_folders
from bitfleet.export.writer import attach_metadata
from bitfleet.protocol.classifier.metadata import LearnedFrom

SORTED = Path("sorted")


@pytest.mark.parametrize(
    "date",
    [
        *("2026-05-01", "20260501", "2026_05_01", "2026.5.1", "2026-05-01_0630", "01.05.2026", "26-05-01", "Day 3"),
        *("2026", "202605", "2026/05/01", "2026/May/01", "2026/05-01", "May 2026", "1 May 2026", "DCIM/Camera"),
    ],
)
def test_a_date_is_no_station(date) -> None:
    assert set(station_folders(["north", *date.split("/"), "gate"])) - {"DCIM"} == {"north", "gate"}


@pytest.mark.parametrize("station", ["01", "101", "May", "camera", "site 2026", "20261", "day shift"])
def test_a_number_may_be_a_station(station) -> None:
    assert station_folders([station]) == [station]


def test_a_new_folder_gets_stations_and_no_dates(classify) -> None:
    paint(Path("survey/2026/05/north/a.png"), RED)
    paint(Path("survey/2026/06/south/2026-06-01/b.png"), GREY)
    classify("survey/2026", sort=SORTED)
    assert set(contents(SORTED)) == {"red/north/a.png", "unlabelled/unsure/red/south/b.png"}


def test_a_flat_folder_stays_flat_and_keeps_what_the_owner_may_have_set_aside(classify, capsys) -> None:
    shutil.copyfile("card/100/1.png", paint(SORTED / "unlabelled/unknown/not red.png", RED))
    shutil.copyfile("card/101/1.png", paint(SORTED / "red/mine.png", RED))
    before = set(contents(SORTED))
    classify(sort=SORTED)
    assert set(contents(SORTED)) == {*before, "=blue/=2.png", "unlabelled/unsure/3.png"}
    assert "To keep stations such as '101', sort into a new folder" in capsys.readouterr().err
    classify(sort=SORTED, min_confidence=0.0)
    assert set(contents(SORTED)) == {*before, "=blue/=2.png", "red/3.png"}
    classify("sorted/unlabelled", sort=SORTED)
    assert "red/not red.png" in contents(SORTED)


@pytest.mark.parametrize(("learned", "place"), [(1, "=blue/101/=2.png"), (60, "=blue/=2.png")])
def test_the_labels_of_the_model_are_a_new_folder(classify, colours, learned, place) -> None:
    paint(SORTED / "red/mine.png", (200, 0, 0))
    facts = LearnedFrom("", {"red": learned}, None).facts()
    Path("model.onnx").write_bytes(attach_metadata(colours.read_bytes(), facts))
    classify(model=Path("model.onnx"), sort=SORTED)
    assert place in contents(SORTED)


@pytest.mark.parametrize(("first", "later"), [("north", "north"), ("2026-05-01", "north/2026-05-02")])
def test_a_record_without_a_layout_keeps_dates_if_it_has_some(classify, first, later) -> None:
    classify(sort=SORTED)
    (SORTED / "red/100").rename(SORTED / "red" / first)
    with closing(sqlite3.connect(SORTED / RECORD_FILE)) as record:
        record.execute("UPDATE pictures SET path = ? WHERE path = ?", (f"red/{first}/1.png".encode(), b"red/100/1.png"))
        record.executescript("DROP TABLE folder")
    paint(Path("next/north/2026-05-02/a.png"), (0, 0, 200))
    classify("next", sort=SORTED)
    assert f"=blue/{later}/a.png" in contents(SORTED)


def test_without_its_record_only_the_guesses_are_sorted_again(classify) -> None:
    classify(sort=SORTED)
    (SORTED / RECORD_FILE).unlink()
    (SORTED / "red/100/1.png").rename(SORTED / "unlabelled/unsure/1.png")
    paint(SORTED / "unlabelled/unknown/badger/a.png", (0, 200, 0))
    classify(sort=SORTED, min_confidence=0.0)
    assert {"red/101/3.png", "unlabelled/unsure/1.png", "unlabelled/unknown/badger/a.png"} < set(contents(SORTED))


@pytest.mark.parametrize("has_record_moved", [False, True])
def test_a_folder_that_becomes_a_split_is_still_sorted_again(classify, has_record_moved) -> None:
    classify(sort=Path("train"))
    Path("train/red/100/1.png").unlink()
    paint(SORTED / "test/green/a.png", GREEN)
    paint(SORTED / "test/=blue/b.png", BLUE)
    Path("train").rename(SORTED / "train")
    if not has_record_moved:
        (SORTED / "train" / RECORD_FILE).rename(SORTED / RECORD_FILE)
    classify(sort=SORTED, min_confidence=0.0)
    assert set(contents(SORTED / "train/red")) == {"101/3.png"}


@pytest.mark.parametrize(("pile", "is_sorted_again"), [("unsure/rot", True), ("unknown", False)])
def test_a_renamed_guess_is_no_decision_but_another_pile_is(classify, pile, is_sorted_again) -> None:
    classify(sort=SORTED)
    (SORTED / UNSURE).parent.parent.rename(SORTED / "unlabelled" / pile)
    paint(Path("next/a.png"), (200, 0, 0))
    classify("next", sort=SORTED, min_confidence=0.0)
    assert ("red/101/3.png" in contents(SORTED)) == is_sorted_again
