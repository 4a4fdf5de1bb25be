"""A camera that answers once and exits, and one that closes its source between pictures."""

import json
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest
from camera_support import fill, learner_in, picture
from support.servers.brokers import home_broker
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs

from bitfleet.edge.camera import status, view
from bitfleet.edge.camera.pace import Pace
from bitfleet.edge.camera.view import View
from bitfleet.edge.settings.camera import WHOLE, CameraConfig
from bitfleet.edge.system.account import Account
from bitfleet.edge.system.first_boot import to_toml
from bitfleet.simulation.local.processes import bitfleet_command

pytestmark = pytest.mark.processes
SENSOR = """
import os, sys, time
with open(sys.argv[1], "a") as log:
    print(os.getpid(), file=log)
while True:
    sys.stdout.buffer.write(bytes(range(192)) * 16)
    sys.stdout.flush()
    time.sleep(0.02)
"""


def wake(folder: Path, **camera: object) -> subprocess.CompletedProcess[str]:
    settings = {"state_dir": folder, "data": folder / "pictures", "device": "door", "battery": "none", "camera": camera}
    (folder / "edge.toml").write_text(to_toml(settings))
    command = *bitfleet_command(), "camera", "--config", folder / "edge.toml", "--once", "--sleep", "600"
    environment = os.environ | {"BITFLEET_DONE": str(folder / "done")}
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)


def test_a_wake_answers_everywhere_and_exits(tmp_path: Path) -> None:
    needs("mosquitto")
    fill(learner_in(tmp_path).library, labelled=True, red=4, blue=4)
    picture("blue", 9).save(tmp_path / "frame.jpg")
    rule = {"seen": "blue", "run": ["sh", "-c", f"sleep 0.2; touch {tmp_path}/ran"]}
    with home_broker(tmp_path / "broker") as url, MqttClient(url, "ha") as assistant:
        assistant.subscribe("#")
        ran = wake(tmp_path, source=str(tmp_path / "frame.jpg"), when=[rule], mqtt=f"mqtt://{url.host}:{url.port}")
        assert (ran.returncode, ran.stdout.split()[1:2]) == (0, ["blue"]), ran.stderr
        eventually(lambda: len(assistant.on("bitfleet-camera/door/online")) == 2, "the last message")
        assert assistant.on("bitfleet-camera/door/online") == [b"online", b"online"]
        assert [json.loads(each)["seen"] for each in assistant.on("bitfleet-camera/door/visit")] == ["blue"]
        assert b'"expire_after": 1245' in assistant.on("homeassistant/device/bitfleet-camera-door/config")[-1]
    assert len(ran.stdout.splitlines()) == 1
    assert "next wake in 600 s" in ran.stderr
    assert (tmp_path / "ran").exists()
    (model,) = tmp_path.rglob("*.onnx")
    answers = Account(tmp_path).recent_answers(model.stem)
    assert (answers.pictures, answers.unknown) == (1, 0)


def test_a_wake_without_a_picture_fails_and_leaves_the_reason_for_the_agent(tmp_path: Path) -> None:
    learner_in(tmp_path)
    ran = wake(tmp_path, source=str(tmp_path / "missing"))
    assert ran.returncode == 1
    assert (tmp_path / "done").exists()
    assert "next wake in 600 s" in ran.stderr
    assert "No such file" in status.read(tmp_path).problem


def test_to_save_energy_the_source_is_closed_while_the_scene_is_still(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(view, "STILL_S", 0.1)
    monkeypatch.setattr(view, "REST_S", 0.5)
    (log := tmp_path / "starts").touch()
    table = {"command": [sys.executable, "-Sc", SENSOR, str(log)], "frames": "32x32:rgb24", "every_s": 0.01}
    with closing(View("", CameraConfig.parse(table | {"warm_up_s": 0}), learner_in(tmp_path), Pace())) as watched:
        watched.watcher.set_regions(WHOLE)
        watched.saves_energy = True

        def has_started_three_times() -> bool:
            watched.step(0.05)
            return len(log.read_text().split()) >= 3

        eventually(has_started_three_times, "the third start", within_s=60, pause_s=0.01)
        assert not Path("/proc", log.read_text().split()[0]).exists()
        assert (watched.frame is not None, watched.fault) == (True, "")


def test_only_the_first_start_of_a_camera_is_free(tmp_path: Path) -> None:
    learner_in(tmp_path)
    table = {"source": str(tmp_path / "frames"), "page_port": 0}
    (tmp_path / "frames").mkdir()
    settings = {"state_dir": tmp_path, "data": tmp_path / "pictures", "device": "door", "budget": 1000, "camera": table}
    (tmp_path / "edge.toml").write_text(to_toml(settings))
    account = Account(tmp_path)

    def share_of_a_start() -> float:
        """Return how much of a run's energy is charged to the budget."""
        spent_mj = account.totals().above_idle_mj
        used_j = account.credit().use.used_j if account.credit() else 0.0
        with subprocess.Popen([*bitfleet_command(), "camera", "--config", tmp_path / "edge.toml"]) as camera:
            eventually(lambda: status.read(tmp_path), "the camera runs", within_s=60)
            camera.terminate()
        return 1000 * (account.credit().use.used_j - used_j) / (account.totals().above_idle_mj - spent_mj)

    assert share_of_a_start() < 0.5
    assert share_of_a_start() == pytest.approx(1, abs=0.02)
