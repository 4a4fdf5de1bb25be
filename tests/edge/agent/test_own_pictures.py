"""The agent recounts its pictures when they change, and otherwise scans cheaply."""

import errno
import os
import shutil
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from PIL import Image

from bitfleet.edge.agent.classes import awaited, open_question
from bitfleet.edge.agent.folder_watch import FolderWatch
from bitfleet.edge.agent.pictures import OwnPictures, Scan
from bitfleet.edge.agent.scan_pace import LOOK_EVERY_S, pause_s
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal, Record, read_record
from bitfleet.protocol.wire.messages import NO_PICTURES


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


def test_a_service_unpacks_a_zip_file_in_its_state_folder_and_logs_each_class(
    data: Path,
    look: Callable[[], tuple[bool, Record]],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("BITFLEET_CACHE")
    monkeypatch.setenv("STATE_DIRECTORY", str(data.with_name("state")))
    caplog.set_level("INFO")
    for name in ("cat/1.png", "cat/2.png", "dog/1.png"):
        add_picture(data.with_name("set") / name)
    Path(shutil.make_archive(str(data), "zip", data.with_name("set"))).rename(data)
    assert look()[1].own_classes == ("cat", "dog")
    assert not look()[0]
    assert caplog.text.count("3 pictures: 'cat' 2, 'dog' 1") == 1
    assert len(list(data.with_name("state").rglob("*.png"))) == 3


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


@pytest.mark.parametrize("left", ["unlabelled/1.png", "1.png", "cat/damaged.png", "labels.csv"])
def test_a_folder_without_a_usable_label_counts_as_emptied(data, look, left):
    add_picture(data / "cat" / "1.png")
    look()
    (data / "cat" / "1.png").unlink()
    if left.endswith("1.png"):
        add_picture(data / left)
    else:
        (data / left).write_text("file,label\ncat/1.png,cat\n")
    assert look()[1].source == NO_PICTURES.hex()
    assert not look()[0]


@pytest.mark.parametrize(
    ("text", "source"),
    [
        ("file,anna,ben\n1.png,cat,fox\n2.png,dog,elk\n", b""),
        ("file,label\n", NO_PICTURES),
        ("file,label\n3.png,cat\n", NO_PICTURES),
    ],
    ids=["ambiguous", "emptied", "of deleted pictures"],
)
def test_a_rejected_label_file_is_a_deletion_only_if_it_labels_nothing(data, faults, look, text, source):
    add_picture(data / "1.png")
    add_picture(data / "2.png")
    (data / "labels.csv").write_text("file,label\n1.png,cat\n2.png,dog\n")
    assert look()[1].samples == 2
    (data / "labels.csv").write_text(text)
    assert look()[1].source == source.hex()
    assert "labels.csv" in faults["pictures"]


@pytest.mark.parametrize(("took_s", "expected_s"), [(0.0, LOOK_EVERY_S), (5.0, 1000.0)])
def test_scanning_takes_a_small_share_of_the_time(took_s: float, expected_s: float) -> None:
    assert pause_s(took_s) == expected_s


def test_a_class_on_a_share_that_is_away_is_not_deleted(
    data: Path, faults: dict[str, str], look: Callable[[], tuple[bool, Record]], monkeypatch: pytest.MonkeyPatch
) -> None:
    add_picture(data / "cat" / "1.png")
    add_picture((share := data.with_name("share")) / "1.png")
    (data / "dog").symlink_to(share)
    whole = look()[1].source
    away = share.rename(data.with_name("away"))
    share.mkdir()
    assert look()[1].source == ""
    assert faults["pictures"].startswith(f"{data / 'dog'}: has no pictures")
    away.replace(share)
    assert (look()[1].source, faults["pictures"]) == (whole, "")

    def stale(path: str, scandir: Callable[[str], object] = os.scandir) -> object:
        if str(path).endswith("dog"):
            raise OSError(errno.ESTALE, "Stale file handle", path)
        return scandir(path)

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", stale)
        assert look()[1].source == ""
    (share / "1.png").unlink()
    assert look()[1].own_classes == ("cat",)


def test_one_slow_scan_does_not_set_the_pace(data: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    config, clock = Config(data.parent, "pi-1", data=data), [0.0]
    pictures = OwnPictures(config, Journal.open(data.with_name("journal"))[0], {})
    device = SimpleNamespace(config=config, name="pi-1")
    context = SimpleNamespace(device=device, reporter=SimpleNamespace(), post=lambda _: None, announce=lambda: None)
    watch, pauses_s = FolderWatch(context, pictures, lambda: clock[0]), []
    pictures.keep(Scan(b"state"))
    for took_s in (0.0, 10.0, 0.0, 1.0, 1.0, 1.0, 1.0):
        monkeypatch.setattr(pictures, "look", partial(Scan, b"state", took_s=took_s))
        began_s = clock[0]
        while (scan := pictures.scan) is None:
            clock[0] += 1
            watch.look()
        pauses_s.append(clock[0] - began_s)
        scan.result()
        watch.look()
    assert pauses_s == [LOOK_EVERY_S] * 6 + [pause_s(1.0)]


def test_the_fleets_classes_decide_whether_a_card_is_a_class(data: Path) -> None:
    add_picture(data / "cat/1.png")
    add_picture(data / "fox/DCIM/100MEDIA/2.png")
    config = Config(data.parent, "pi-1", data=data)
    journal = Journal.open(data.with_name("journal"))[0]
    pictures = OwnPictures(config, journal, {})
    pictures.count_at_start()
    assert journal.record.own_classes == ("cat",)
    device = SimpleNamespace(config=config, name="pi-1")
    context = SimpleNamespace(device=device, reporter=SimpleNamespace(), post=lambda _: None, announce=lambda: None)
    watch = FolderWatch(context, pictures, lambda: 0.0)
    watch.look()
    assert pictures.scan is None
    journal.change(classes=("cat", "fox"))
    watch.look()
    assert pictures.scan.result().class_names == ("cat", "fox")


@pytest.mark.parametrize("remedy", ["train/fox", "unlabelled/fox"])
def test_a_class_that_is_lost_while_its_pictures_are_there_is_a_fault(data: Path, remedy: str) -> None:
    journal = Journal.open(data.with_name("journal"))[0]

    def fault_after_start() -> str:
        faults = {}
        restarted = Journal.open(data.with_name("journal"))[0]
        OwnPictures(Config(data.parent, "pi-1", data=data), restarted, faults).count_at_start()
        return faults.get("classes", "")

    journal.change(classes=("cat", "fox", "owl"))
    for name in ("cat", "fox/DCIM/100MEDIA", "owl"):
        add_picture(data / name / "1.png")
    assert fault_after_start() == ""
    shutil.rmtree(data / "owl")
    for name in ("train/cat", "train/dog", "test/cat", "test/dog"):
        add_picture(data / name / "2.png")
    assert fault_after_start() == f"'fox' in {data}"
    Journal.open(data.with_name("journal"))[0].change(classes=("cat", "(removed 1)", "(removed 2)", "dog"))
    assert fault_after_start() == f"'fox' in {data}"
    (data / remedy).parent.mkdir(exist_ok=True)
    (data / "fox").rename(data / remedy)
    for _ in range(2):
        assert fault_after_start() == ""
        assert ("fox" in read_record(data.with_name("journal")).own_classes) == (remedy == "train/fox")


def test_a_class_that_the_fleet_has_removed_is_no_question() -> None:
    record = Record(own_classes=("cat", "fox", "owl"), classes=("cat", "(removed 1)", "owl"))
    assert open_question(record) == awaited(record) == ""


def test_a_new_class_is_no_question_until_the_aggregator_asks() -> None:
    record = Record(own_classes=("cat", "fox"), classes=("cat", "dog"))
    assert open_question(record) == open_question(record, ("cat", "fox")) == ""
    assert awaited(record) == "the aggregator to accept 'fox'"
    asked = replace(record, question="is 'fox' a class?")
    assert (open_question(asked), awaited(asked)) == (asked.question, "")


def test_the_device_asks_about_a_folder_that_its_settings_keep_from_the_aggregator() -> None:
    record = Record(own_classes=("cat", "fox"), classes=("cat", "dog"))
    assert "which class of the fleet is 'fox'" in open_question(record, ("cat", "dog"))
    assert awaited(record, ("cat", "dog")) == ""
