"""Real agents and a camera change to the other pretrained network."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from pathlib import Path

import pytest
from support.fleets.real_fleet import agent, running, token_of
from support.inputs.foreign_networks import write_all_networks, write_network
from support.inputs.photographs import photographs
from support.servers.mqtt_client import eventually

import bitfleet
from bitfleet.aggregator.config import Config, load
from bitfleet.edge.inference.runtime import SLOTS_FILE, model_path, read_slots
from bitfleet.edge.storage.files import MODELS_FOLDER
from bitfleet.protocol.networks import DEFAULT_NETWORK
from bitfleet.simulation.local.photo_fleet import link

pytestmark = [pytest.mark.processes, pytest.mark.slow, pytest.mark.timeout(900)]
BITFLEET = Path(sys.executable).with_name("bitfleet")
PICTURES = {"door": ("flower", "pagoda"), "yard": ("flower", "person")}
KILLED = """
import os, sys
from bitfleet.aggregator.commands.serve import run
from bitfleet.aggregator.rounds import new_features
setattr(new_features, sys.argv[1], lambda *_: os.kill(os.getpid(), 9))
run(None, {"state_dir": "fleet", "job": {"network": "mobilenetv2"}})
"""


@pytest.fixture(autouse=True)
def _with_small_networks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The folder `offline` has only the default network, and the hub is out of reach."""
    monkeypatch.chdir(write_all_networks(tmp_path))
    Path("offline", "timm").mkdir(parents=True)
    write_network(Path("offline", DEFAULT_NETWORK.source.repository))
    for name, kinds in PICTURES.items():
        link(tmp_path / f"{name}-pictures", {kind: photographs(kind)[:12] for kind in kinds})


def typed(*words: object, code: int = 0, folder: str = ".") -> str:
    offline = os.environ | {"HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(Path("hub").absolute())}
    command = [BITFLEET, *map(str, words)]
    ran = subprocess.run(command, cwd=folder, env=offline, capture_output=True, text=True, check=False)
    assert ran.returncode == code, ran.stderr
    assert "Traceback" not in ran.stderr
    return " ".join((ran.stdout + ran.stderr).split())


def settings(network: str | None = None) -> Config:
    job = {"gather_s": 0.0, "training_share": 0.0, "turns": "none", "network": network}
    given = {"state_dir": Path("fleet").absolute(), "http_port": 0, "broker_port": 0, "page": False, "job": job}
    return load(environment={}, overrides=given)


def runs(name: str) -> tuple[str, int] | None:
    """Return the network of a device's model, and its number of classes."""
    folder = Path(name, MODELS_FOLDER)
    slots, _ = read_slots(folder / SLOTS_FILE)
    if not slots:
        return None
    return described(model_path(folder, slots[0].digest).absolute())


@cache
def described(file: Path) -> tuple[str, int]:
    model = bitfleet.load(file)
    return model.network, len(model.classes)


def until_all_run(network: str) -> None:
    eventually(lambda: set(map(runs, PICTURES)) == {(network, 3)}, f"all devices run {network}", within_s=300)


def test_agents_keep_answering_through_a_failed_a_killed_and_two_whole_moves(tmp_path: Path) -> None:
    def started(name: str, *options: str):
        (tmp_path / name).mkdir(exist_ok=True)
        own = "--device", name, "--data", tmp_path / f"{name}-pictures", "--meter", "none"
        return agent(tmp_path / name, *own, *options, OMP_NUM_THREADS="1")

    with ExitStack() as agents:
        with running(settings()) as (service, http):
            joining = "--aggregator", service.endpoint.http, "--token", token_of(http, uses=2)
            agents.enter_context(started("door", *joining))
            with started("yard", *joining):
                until_all_run("resnet18")

        moving = "serve", "--state", tmp_path / "fleet", "--network", "mobilenetv2"
        assert "has not moved to MobileNetV2, and is unchanged" in typed(*moving, code=1, folder="offline")
        for moment, network in [("_note_network", "resnet18"), ("_keep_old_settings", "mobilenetv2")]:
            assert subprocess.run([sys.executable, "-c", KILLED, moment], check=False).returncode == -signal.SIGKILL
            assert settings().job.architecture.startswith(network)

        with running(settings()) as (service, http):
            eventually(lambda: "waits for yard" in http.get("/api/v1/status").text, "the wait", within_s=300)
            assert runs("door") == ("resnet18", 3)
            assert "flower" in typed("classify", photographs("flower")[0], "--state", "door")
            agents.enter_context(started("yard"))
            until_all_run("mobilenetv2")
        with running(settings("resnet18")):
            until_all_run("resnet18")


def test_learn_goes_on_with_the_network_that_it_has() -> None:
    shown = typed("learn", "../door-pictures", "--board", "pi4", folder="offline")
    assert "MobileNetV2 is left out" in shown
    assert "chosen: ResNet18 at W8A8" in shown


def test_a_camera_changes_its_network_and_keeps_it(tmp_path: Path) -> None:
    pictures = tmp_path / "door-pictures"
    camera = "camera", pictures / "flower", "--once", "--state", tmp_path / "state", "--data", pictures

    def network() -> str:
        (file,) = Path("state/camera/network").iterdir()
        return bitfleet.load(file).network

    assert "expected resnet18 or mobilenetv2" in typed(*camera, "--network", "vgg", code=1)
    typed(*camera)
    shown = typed(*camera, "--network", "mobilenetv2", folder="offline")
    assert "cannot fetch the network" in shown
    assert "no prediction" not in shown
    assert network() == "resnet18"
    for options in (["--network", "mobilenetv2"], []):
        assert "no prediction" not in typed(*camera, *options)
        assert network() == "mobilenetv2"
