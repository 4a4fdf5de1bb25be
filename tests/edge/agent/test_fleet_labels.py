"""Labels are positions in the fleet's class list, whichever classes a device has."""

from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from bitfleet.datasets import DataError, Dataset
from bitfleet.datasets.dataset import Classes
from bitfleet.datasets.load import open_source
from bitfleet.datasets.source import in_fleet
from bitfleet.edge.agent.classes import open_question
from bitfleet.edge.storage.journal import Journal
from bitfleet.protocol.classifier.class_names import sendable

FLEET = ("01", "02", "03")


def labelled(source: Path, classes: Classes, fleet: tuple[str, ...]) -> Dataset:
    """Label the pictures as the trainer does."""
    return in_fleet(open_source(source), classes, fleet).dataset((1, 8, 8), fleet or classes)


def with_folders(folder: Path, *names: str) -> Path:
    """Create folders with one picture each, whose shade is the folder's number."""
    for shade, name in enumerate(names):
        (folder / name).mkdir()
        Image.new("L", (8, 8), shade).save(folder / name / "1.png")
    return folder


@pytest.mark.parametrize(
    ("folders", "labels", "left_out"),
    [
        (("01", "02", "03"), [0, 1, 2], []),
        (("2", "3"), [1, 2], []),  # without the fleet's list: 2 and 3 of 0 to 2
        (("03",), [2], []),
        (("O1", "02"), [1], ["'O1'"]),
    ],
)
def test_labels_are_positions_in_the_fleets_list(
    tmp_path: Path, folders: tuple[str, ...], labels: list[int], left_out: list[str]
) -> None:
    """BF-105."""
    dataset = labelled(with_folders(tmp_path, *folders), 3, FLEET)
    assert (dataset.labels_N.tolist(), dataset.class_names) == (labels, FLEET)
    shades = [folders.index(name) for name in sorted(folders) if f"'{name}'" not in left_out]
    assert dataset.pictures_NCHW.max((1, 2, 3)).tolist() == shades
    assert [name in note for name, note in zip(left_out, dataset.skipped, strict=True)] == [True] * len(left_out)


def test_labels_in_an_archive_are_names_or_positions_or_named_by_the_settings(tmp_path: Path) -> None:
    pictures, path = np.arange(2, dtype=np.uint8).repeat(64).reshape(2, 8, 8), tmp_path / "data.npz"
    np.savez(path, pictures=pictures, labels=[0, 1])
    assert labelled(path, 3, FLEET).labels_N.tolist() == [0, 1]
    assert labelled(path, ("03", "01"), FLEET).labels_N.tolist() == [2, 0]
    with pytest.raises(DataError, match="labels from 0 to 1, expected 0 to 0"):
        labelled(path, ("03",), FLEET)
    np.savez(path, pictures=pictures, labels=["misc", "03"])
    dataset = labelled(path, 3, FLEET)
    assert (dataset.labels_N.tolist(), dataset.pictures_NCHW.max()) == ([2], 1)


def test_a_device_without_any_of_the_fleets_classes_reports_the_open_question(tmp_path: Path) -> None:
    with pytest.raises(DataError, match="is class 'O1' the fleet's '01'"):
        labelled(with_folders(tmp_path, "O1"), None, FLEET)


def test_an_older_aggregator_names_no_classes(tmp_path: Path) -> None:
    with_folders(tmp_path, "cat", "dog")
    assert labelled(tmp_path, ("dog", "cat"), ()).labels_N.tolist() == [1, 0]
    assert labelled(tmp_path, 2, ()).labels_N.tolist() == [0, 1]
    with pytest.raises(DataError, match="classes cat, dog of a fleet with 3"):
        labelled(tmp_path, 3, ())


def test_classes_whose_names_do_not_fit_in_a_message_are_reported_with_the_limit(tmp_path: Path) -> None:
    names = tuple(f"{number:04} {'x' * 55}" for number in range(1001))
    record = replace(Journal.open(tmp_path / "journal")[0].record, own_classes=names, classes=sendable(names))
    assert "whose names take up to 50,000 bytes" in open_question(record)
