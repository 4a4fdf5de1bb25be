"""What the agent passes on about its camera."""

import json
import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from bitfleet.edge.agent.folder_watch import NOT_RUNNING, FolderWatch
from bitfleet.edge.agent.pictures import OwnPictures
from bitfleet.edge.camera import status
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.storage.journal import Journal

PAGE = "https://door.local:8710/"


def test_the_agent_reports_a_camera_that_fails_or_is_killed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FolderWatch, "_start_scan", lambda *_: None)
    config, faults, clock, announced = read_config(overrides={"state_dir": tmp_path, "camera": {}}), {}, [0.0], []
    journal = Journal.open(tmp_path / "journal")[0]
    pictures = OwnPictures(config, journal, faults)
    context = SimpleNamespace(
        device=SimpleNamespace(config=config),
        journal=journal,
        reporter=SimpleNamespace(),
        announce=lambda: announced.append((pictures.camera_page, faults["camera"])),
    )
    watch = FolderWatch(context, pictures, lambda: clock[0])
    assert pictures.look().fault == "", "a camera starts without labelled pictures"
    (tmp_path / "camera").mkdir()
    steps = [None, status.Status(PAGE, 54), status.Status(PAGE, 55), status.Status(PAGE, 55, 0, "no frames"), None]
    for written in steps:
        clock[0] += status.STALE_S + 1
        if written:
            status.write(tmp_path, written)
            os.utime(tmp_path / "camera" / "status.json", (clock[0], clock[0]))
        watch.look()
    gone = f"camera: {NOT_RUNNING}"
    assert announced == [("", gone), (PAGE, ""), (PAGE, "camera: no frames"), (PAGE, gone)]
    assert context.reporter.unlabelled == 55


def test_the_cost_of_a_frame_adds_no_field_that_earlier_releases_reject(tmp_path: Path) -> None:
    (tmp_path / "camera").mkdir()
    written = status.Status(PAGE, frame_mj=120.0)
    status.write(tmp_path, written)
    assert status.read(tmp_path) == written
    stored = json.loads((tmp_path / "camera" / "status.json").read_bytes())
    assert list(stored) == ["page", "waiting", "label_changes", "problem", "per_day"]
    (tmp_path / "camera" / "frame-mj").write_text("nan")
    assert status.read(tmp_path) == status.Status(PAGE)
