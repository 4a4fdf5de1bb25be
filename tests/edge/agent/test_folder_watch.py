"""An agent hears of new pictures from the file system. Its clock stands still here, so it never scans on a timer."""

import errno
import os
import shutil
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from queue import Queue
from types import SimpleNamespace

import pytest
from PIL import Image
from support.servers.mqtt_client import eventually

from bitfleet.datasets import source
from bitfleet.edge.agent import folder_watch
from bitfleet.edge.agent.folder_watch import FolderWatch
from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.agent.scan_pace import LOOK_EVERY_S
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal

pytestmark = pytest.mark.linux


class Watcher:
    """The agent's loop, as far as it watches the folder."""

    def __init__(self, folder: Path) -> None:
        self.data = folder / "data"
        self.picture = self.data / "cat" / "first.png"
        self.picture.parent.mkdir(parents=True)
        Image.new("L", (8, 8)).save(self.picture)
        config = Config(folder, "pi-1", data=self.data)
        journal = Journal.open(folder / "journal")[0]
        self.pictures = OwnPictures(config, journal, {})
        self.pictures.count_at_start()
        self.inbox = Queue()
        self.announced = []
        self.now_s = 0.0
        context = SimpleNamespace(
            device=SimpleNamespace(config=config, name="pi-1"),
            reporter=SimpleNamespace(),
            post=self.inbox.put,
            announce=lambda: self.announced.append(journal.record.samples),
        )
        self.watch = FolderWatch(context, self.pictures, lambda: self.now_s)

    def until_announced(self, count: int) -> None:
        while count not in self.announced:
            self.inbox.get(timeout=60)()
            self.watch.look()

    def scan_on_timer(self) -> None:
        self.now_s += 4 * LOOK_EVERY_S
        self.watch._pace = replace(self.watch._pace, due_s=self.now_s)
        self.watch.look()
        self.pictures.scan.result()
        self.watch.look()


@pytest.fixture
def watcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Watcher]:
    watcher = Watcher(tmp_path)
    watched = Queue()
    add_watches = folder_watch.FolderEvents._add_watches
    monkeypatch.setattr(folder_watch.FolderEvents, "_add_watches", lambda *own: watched.put(add_watches(*own)))
    with watcher.watch.listening():
        watched.get(timeout=60)
        yield watcher


def test_pictures_in_a_new_class_are_announced_and_only_they_are_decoded(watcher: Watcher, monkeypatch) -> None:
    decoded = set()
    read_picture = source.read_picture
    monkeypatch.setattr(
        source,
        "read_picture",
        lambda path, *rest, **named: decoded.add(path.name) or read_picture(path, *rest, **named),
    )
    (watcher.data / "dog").mkdir()
    for count in (2, 3):
        shutil.copy(watcher.picture, watcher.data / "dog" / f"{count}.png")
        watcher.until_announced(count)
    assert decoded == {"2.png", "3.png"}


def test_a_picture_is_not_announced_while_it_is_being_copied(watcher: Watcher) -> None:
    content = watcher.picture.read_bytes()
    with watcher.picture.with_name("slow.png").open("wb", buffering=0) as file:
        file.write(content[:20])
        eventually(lambda: watcher.watch._events.is_copying, "the write is noticed")
        watcher.scan_on_timer()
        watcher.scan_on_timer()
        file.write(content[20:])
    watcher.until_announced(2)
    assert watcher.announced == [2]


@pytest.mark.scenario
def test_ten_thousand_pictures_at_once_are_announced_once(watcher: Watcher, monkeypatch) -> None:
    monkeypatch.setattr("bitfleet.edge.agent.pictures.TRY_S", 0.1)
    content = watcher.picture.read_bytes()
    for number in range(10_000):
        watcher.picture.with_name(f"{number}.png").write_bytes(content)
    watcher.until_announced(10_001)
    assert watcher.announced == [10_001]


def test_changed_pictures_are_counted_without_a_scan(watcher: Watcher, monkeypatch) -> None:
    (watcher.data / "dog" / "may").mkdir(parents=True)
    shutil.copy(watcher.picture, watcher.data / "dog" / "may" / "1.png")
    watcher.until_announced(2)
    watcher.scan_on_timer()
    monkeypatch.setattr(watcher.pictures, "look", None)
    for count, name in enumerate(("cat/a.png", "dog/may/0.png", "cat/z.png"), 3):
        (watcher.data / "cat" / "damaged.png").write_bytes(b"")
        shutil.copy(watcher.picture, watcher.data / name)
        watcher.until_announced(count)
    watcher.announced.clear()
    (watcher.data / "cat" / "a.png").rename(watcher.data / "dog" / "may" / "a.png")
    (watcher.data / "cat" / "z.png").unlink()
    watcher.until_announced(4)
    scanned = OwnPictures.look(OwnPictures(watcher.pictures._config, watcher.pictures._journal, {}))
    updated = watcher.pictures._last
    assert (updated.state, updated.skipped, updated.overview) == (scanned.state, scanned.skipped, scanned.overview)


def test_with_a_budget_a_second_costly_scan_waits(watcher: Watcher, monkeypatch) -> None:
    look = watcher.pictures.look
    monkeypatch.setattr(watcher.pictures, "look", lambda: replace(look(), took_s=0.5))
    watcher.watch.saves_energy = True
    watcher.watch._pace = replace(watcher.watch._pace, took_s=(0.5,) * 3)
    for name in ("dog", "fox"):
        (watcher.data.parent / name).mkdir()
        shutil.copy(watcher.picture, watcher.data.parent / name)
    (watcher.data.parent / "dog").rename(watcher.data / "dog")
    watcher.until_announced(2)
    (watcher.data.parent / "fox").rename(watcher.data / "fox")
    shutil.copy(watcher.picture, watcher.data / "cat" / "second.png")
    watcher.until_announced(3)
    assert watcher.pictures._last.class_names == ("cat", "dog")
    watcher.now_s += 501
    watcher.watch.look()
    watcher.until_announced(4)


def test_a_copy_under_hidden_names_is_one_change(watcher: Watcher) -> None:
    content = watcher.picture.read_bytes()
    hidden = watcher.picture.with_name(".slow.png.Xy12Ab")
    with hidden.open("wb", buffering=0) as file:
        eventually(lambda: watcher.watch._events.is_copying, "the copy is noticed")
        shutil.copy(watcher.picture, watcher.picture.with_name("done.png"))
        watcher.scan_on_timer()
        watcher.scan_on_timer()
        file.write(content)
    hidden.rename(hidden.with_name("slow.png"))
    watcher.until_announced(3)
    assert watcher.announced == [3]


def test_without_watches_the_agent_says_so_once_and_scans(tmp_path: Path, monkeypatch, caplog) -> None:
    def exhausted(*_) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(folder_watch.INotify, "add_watch", exhausted)
    watcher = Watcher(tmp_path)
    with watcher.watch.listening():
        eventually(lambda: "fs.inotify.max_user_watches" in caplog.text, "the warning")
        shutil.copy(watcher.picture, watcher.picture.with_name("second.png"))
        watcher.scan_on_timer()
        watcher.scan_on_timer()
    assert watcher.announced == [2]
    assert caplog.text.count("cannot watch") == 1


def test_reading_is_timed_at_all_usual_sides_also_after_an_upgrade(tmp_path: Path) -> None:
    pictures = Watcher(tmp_path).pictures
    pictures._journal.note(read_source=pictures.look().state.hex())
    pictures.input_shape = (1, 8, 8)
    pictures.look()
    assert [each.side for each in pictures._journal.record.readings if each.energy_mj] == [8, 64, 96, 128, 160, 224]
