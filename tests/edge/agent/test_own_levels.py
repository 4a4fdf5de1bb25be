"""The agent measures the scale of brightness of its pictures, for its birth (BF-296)."""

import shutil
from pathlib import Path

from PIL import Image

from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal, read_record


def add_picture(file: Path, value: int) -> Path:
    file.parent.mkdir(parents=True, exist_ok=True)
    Image.new("I;16", (8, 8), value).save(file)
    return file


def start(folder: Path) -> OwnPictures:
    pictures = OwnPictures(Config(folder, "pi-1", data=folder / "data"), Journal.open(folder / "journal")[0], {})
    pictures.count_at_start()
    return pictures


def test_the_levels_follow_the_pictures_and_survive_a_restart(tmp_path: Path) -> None:
    add_picture(tmp_path / "data/off/1.png", 200)
    add_picture(tmp_path / "data/on/1.png", 800)
    pictures = start(tmp_path)
    assert read_record(tmp_path / "journal").levels == "0..1024"
    found = pictures.start_scan([add_picture(tmp_path / "data/on/2.png", 3200)]).result()
    assert found.is_update
    assert pictures.keep(found)
    assert (read_record(tmp_path / "journal").levels, pictures.measured) == ("0..4096", 3)
    assert start(tmp_path).measured == 0
    shutil.rmtree(tmp_path / "data")
    start(tmp_path)
    assert read_record(tmp_path / "journal").levels == "0..4096", "the share may come back"
