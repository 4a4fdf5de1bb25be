"""The agent recounts its pictures when they change, and otherwise scans cheaply."""

import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
from PIL import Image

from edge.config import Config
from edge.daemon.pictures import LOOK_EVERY_S, OwnPictures, pause_s
from edge.storage.journal import Journal, Record
from protocol.wire.messages import NO_PICTURES


def add_picture(file: Path, side: int = 8) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.new("L", (side, side)).save(file)


@pytest.fixture
def data(tmp_path: Path) -> Path:
    return tmp_path / "data"


@pytest.fixture
def faults() -> dict[str, str]:
    return {}


@pytest.fixture
def look(data: Path, faults: dict[str, str]) -> Callable[[], tuple[bool, Record]]:
    """Scans the pictures as the agent does, and returns whether something changed, and the journal."""
    journal = Journal.open(data.with_name("journal"))[0]
    pictures = OwnPictures(Config(data.parent, "pi-1", data=data), journal, faults)
    return lambda: (pictures.keep(pictures.look()), journal.record)


def test_pictures_are_counted_after_each_change(
    data: Path, faults: dict[str, str], look: Callable[[], tuple[bool, Record]], caplog: pytest.LogCaptureFixture
) -> None:
    assert look()[0]
    assert "found nothing" in faults["pictures"]
    assert not look()[0]
    add_picture(data / "cat" / "1.png")
    (data / "cat" / "2.png").write_text("no picture")
    is_new, record = look()
    assert (is_new, record.samples, record.own_classes, faults["pictures"]) == (True, 1, ("cat",), "")
    assert not look()[0]
    add_picture(data / "cat" / "3.png")
    assert look()[1].samples == 2
    (data / "cat").rename(data / "dog")
    assert look()[1].own_classes == ("dog",)
    shutil.rmtree(data)
    assert look()[1].samples == 0
    assert caplog.text.count("left out of training") == 2, "once under each name"


def test_an_emptied_folder_is_a_deletion_and_a_missing_share_is_not(
    data: Path, look: Callable[[], tuple[bool, Record]]
) -> None:
    add_picture(data / "cat" / "1.png")
    look()
    mounted = data.rename(data.with_name("share"))
    assert look()[1].source == ""
    data.mkdir()  # the mount point
    assert look()[1].source == ""
    data.rmdir()
    mounted.rename(data)
    assert look()[1].samples == 1
    (data / "cat").rename(linked := data.with_name("cats"))
    (data / "cat").symlink_to(data.with_name("gone"))
    assert look()[1].source != NO_PICTURES.hex()
    (data / "cat").unlink()
    linked.rename(data / "cat")
    (data / "cat" / "1.png").unlink()
    assert (look()[1].samples, look()[1].source) == (0, NO_PICTURES.hex())


@pytest.mark.parametrize(("took_s", "expected_s"), [(0.0, LOOK_EVERY_S), (5.0, 1000.0)])
def test_scanning_takes_a_small_share_of_the_time(took_s: float, expected_s: float) -> None:
    assert pause_s(took_s) == expected_s
