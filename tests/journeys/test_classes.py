"""Classes in a real fleet: devices with different folders learn the same classes, and the operator decides the rest."""

import json
from pathlib import Path

import pytest
from support.commands.edge_command import edge
from support.fleets.real_fleet import agent, config_of, running, token_of, write_pictures
from support.servers.mqtt_client import eventually

pytestmark = pytest.mark.processes
CLASSES = ("01", "02", "03")
NETWORK = "cnn4:width=0.25,input=1x8x8,classes=3"


def test_a_device_that_lacks_a_class_learns_the_others_under_their_names(tmp_path: Path) -> None:
    """BF-105: the second device has no folder 02, and a misspelt one for 03."""
    folders = {
        "all": write_pictures(tmp_path / "all" / "pictures", *CLASSES),
        "some": write_pictures(tmp_path / "some" / "pictures", "1", "O3"),
    }
    job = {"architecture": NETWORK, "rounds": 1, "epochs": 1, "min_devices": 2, "precisions": ["W8A8"]}
    with running(config_of(tmp_path, broker="auto", tls="off", job=job)) as (service, http):

        def arguments(name: str) -> list[str | Path]:
            own = ["--device", name, "--token", token_of(http), "--data", folders[name]]
            return ["--aggregator", service.endpoint.http, "--meter", "none", *own]

        with agent(tmp_path / "all", *arguments("all")), agent(tmp_path / "some", *arguments("some")):
            over = {"round": 1, "state": "announced"}
            eventually(lambda: over.items() <= http.get("/api/v1/status").json().items(), "the round", within_s=120)
            eventually(lambda: http.get("/api/v1/devices/some").json()["model_version"] == 1, "the model", within_s=60)
            note = eventually(lambda: http.get("/api/v1/devices/some").json()["note"], "the device's question")
        found = http.get("/api/v1/classes").json()
    asked = "is class 'O3' the fleet's '03'?"
    assert found["names"] == list(CLASSES)
    assert asked in found["questions"][0]
    assert asked in note
    assert asked in (tmp_path / "some" / "agent.log").read_text()
    looked = edge("doctor", "--state", tmp_path / "some", "--data", folders["some"], "--json", expect=1).stdout
    (data,) = [finding for finding in json.loads(looked) if finding["check"] == "data"]
    assert (data["verdict"], asked in data["advice"]) == ("warn", True)
    assert data["detail"].startswith("4 pictures: 01 4; none of '02', '03'")
    answer = edge("classify", folders["all"] / "01" / "0.png", "--state", tmp_path / "some", "--json", "--top", "3")
    assert {each["class"] for each in json.loads(answer.stdout.splitlines()[0])["top"]} == set(CLASSES)
