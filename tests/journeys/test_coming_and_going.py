"""Devices that join, change fleets, leave, or are revoked or copied, with real aggregators, brokers and agents."""

import shutil
from pathlib import Path

import pytest
from support.commands.edge_command import edge
from support.fleets.real_fleet import agent, config_of, running, token_of
from support.servers.mqtt_client import eventually
from support.servers.programs import needs_mosquitto

pytestmark = [pytest.mark.processes, pytest.mark.slow, needs_mosquitto]


def test_a_device_changes_fleets_is_revoked_replaced_and_leaves(tmp_path: Path) -> None:
    state, reflashed = tmp_path / "device", tmp_path / "reflashed"
    with (
        running(config_of(tmp_path / "one", fleet="one")) as (one, operator),
        running(config_of(tmp_path / "two", fleet="two")) as (two, other),
    ):

        def join(service: object, token: str, folder: Path = state, expect: int = 0) -> str:
            url = service.endpoint.http  # type: ignore[attr-defined]
            options = (
                "--device",
                "pi-1",
                "--aggregator",
                url,
                "--timeout",
                "5",
                *(["--token", token] if token else []),
            )
            done = edge("join", "--state", folder, *options, expect=expect)
            return done.stdout + done.stderr

        assert "is a member of fleet one" in join(one, token_of(operator))
        assert "pi-1 is a member of fleet one, but" in join(two, "", expect=1)
        wrong = token_of(other)[::-1]
        assert "stays a member of fleet one" in join(two, wrong, expect=1)
        assert "is a member of fleet one" in join(one, "")
        assert "is a member of fleet two" in join(two, token_of(other))

        other.post("/api/v1/devices/pi-1/revoke")
        assert "was revoked" in join(two, "", expect=1)
        assert "is a member of fleet two" in join(two, token_of(other))
        assert "name 'pi-1' is taken" in join(two, token_of(other), reflashed, expect=1)
        other.post("/api/v1/devices/pi-1/revoke")
        assert "is a member of fleet two" in join(two, token_of(other), reflashed)

    assert "has left fleet two" in edge("leave", "--state", reflashed).stdout
    assert {path.name for path in reflashed.iterdir()} == {"device.key", "journal", "lock", "started.json"}
    assert "not a member" in edge("leave", "--state", reflashed).stdout


def test_a_copied_state_folder_is_reported_by_both_devices_and_by_the_aggregator(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    folders = [tmp_path / "card", tmp_path / "copy"]
    with running(config_of(tmp_path, tls="off")) as (service, operator):
        url = service.endpoint.http
        edge("join", "--state", folders[0], "--device", "pi-1", "--aggregator", url, "--token", token_of(operator))
        shutil.copytree(*folders)
        named = ("--device", "pi-1", "--aggregator", url)
        with agent(folders[0], *named):
            eventually(lambda: operator.get("/api/v1/devices/pi-1").json()["status"] == "online", "the first one", 60)
            with agent(folders[1], *named):
                for folder in folders:
                    said = folder / "agent.log"
                    eventually(
                        lambda said=said: "another device uses the name and key of pi-1" in said.read_text(),
                        f"{folder.name} to say it",
                        60,
                    )
                    assert said.read_text().count("another device uses") == 1
                eventually(
                    lambda: "device pi-1 waits for you: two devices use" in caplog.text, "the aggregator's word", 60
                )
                note = eventually(lambda: operator.get("/api/v1/devices/pi-1").json()["note"], "the note")
                assert "copied card" in note
