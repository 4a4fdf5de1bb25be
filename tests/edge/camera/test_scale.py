"""Lamp on or off, from a 12-bit camera that writes its pictures into a folder."""

from pathlib import Path

import numpy as np
import pytest
from PIL import Image
from source_support import be_impatient
from support.servers.mqtt_client import eventually

from bitfleet.edge.camera.frames import IS_OLD, Scale
from bitfleet.edge.camera.sources.choose import source_of
from bitfleet.edge.camera.sources.feed import Feed
from bitfleet.edge.settings.camera import CameraConfig

ON = 4000
OFF = 1000


def frame(brightest: int) -> Image.Image:
    return Image.fromarray(np.linspace(brightest, 0, 64, dtype=np.uint16).reshape(8, 8))


def test_a_dark_frame_stays_dark_also_after_a_restart(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    be_impatient(monkeypatch)
    (tmp_path / "uploads").mkdir()
    seen = []
    for brightest in (ON, OFF):
        frame(brightest).save(tmp_path / "uploads" / "latest.png")
        source = source_of(CameraConfig(str(tmp_path / "uploads")))
        with Feed(source, 1.0, scale=Scale(tmp_path / "levels")).running() as feed:
            seen.append(eventually(lambda feed=feed: feed.next_picture(0.1), "a picture"))
    assert [each.getpixel((0, 0)) for each in seen] == [(250, 250, 250), (62, 62, 62)]
    assert all(each.info[IS_OLD] for each in seen)


def test_a_brighter_frame_widens_the_scale_with_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    (tmp_path / "levels").write_bytes(b"\xff damaged")
    scale = Scale(tmp_path / "levels")
    assert [scale.to_rgb(frame(each)).getpixel((0, 0))[0] for each in (OFF, ON, OFF)] == [250, 250, 62]
    assert caplog.text.count("from 0..1024 to 0..4096") == 1
