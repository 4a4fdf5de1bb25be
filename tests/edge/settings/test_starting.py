"""An agent and a camera remember how they were started, and only an explicit command withdraws pictures."""

import os
from pathlib import Path

import pytest
from support.commands.edge_command import edge
from support.fleets.real_fleet import agent, config_of, running, token_of, write_pictures
from support.servers.mqtt_client import eventually

from bitfleet.common.files.remembered import MEMORY_FILE
from bitfleet.edge.agent.pictures import NO_FOLDER
from bitfleet.edge.commands.starting import start_of
from bitfleet.edge.settings.finding import find_settings
from bitfleet.edge.storage.files import CAMERA_FOLDER, JOURNAL_FILE
from bitfleet.edge.storage.journal import read_record
from bitfleet.protocol.wire.messages import NO_PICTURES


@pytest.fixture(autouse=True)
def _in_a_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("state", CAMERA_FOLDER).mkdir(parents=True)


def start(text=None, options=(), **more):
    file = None if text is None else Path("edge.toml")
    if file:
        file.write_text(text)
    started = start_of(file, Path("state").absolute(), dict(options), **more)
    started.remember()
    return started.settings


def test_a_start_without_options_goes_on_as_before(tmp_path, monkeypatch):
    first = start('threads = 3\nhelper_roster = "roster"', {"data": Path("pictures"), "personal": False})
    assert (first.threads, first.data, first.personal) == (3, tmp_path / "pictures", False)
    written = Path("state", MEMORY_FILE).stat().st_ino
    monkeypatch.chdir("state")
    again = start_of(None, tmp_path / "state", {})
    again.remember()
    assert again.settings == find_settings(state=tmp_path / "state") == first
    assert Path(MEMORY_FILE).stat().st_ino == written


def test_the_log_and_errors_name_the_remembered_file(tmp_path):
    start("threads = 3\nsleep_s = 60")
    start(unset=["threads"])
    again = start_of(None, tmp_path / "state", {}).start
    assert (
        f"left out of {tmp_path}/edge.toml since --unset, until you give --config: threads" in again.describe_changes()
    )
    assert f"sleep_s comes from {tmp_path}/edge.toml" in again.explain(ValueError("sleep_s: too short"))


def test_the_latest_budget_applies_under_either_key():
    assert start("budget_j_per_day = 5", {"budget": "7"}).own_budget.joules == start().own_budget.joules == 7
    assert start("budget_j_per_day = 6").own_budget.joules == start().own_budget.joules == 6


def test_the_length_of_one_sleep_is_not_remembered():
    assert start("sleep_s = 60", {"sleep_s": 90}).sleep_s == 90
    assert start().sleep_s == 60


def test_another_user_does_not_run_the_programs_that_an_agent_remembers(monkeypatch):
    start('battery_command = ["charge"]')
    monkeypatch.setattr(os, "geteuid", lambda: 4321)
    assert find_settings(state=Path("state")).battery_command == ()


def test_a_camera_remembers_its_sources_but_keeps_its_page_closed():
    two = {"camera.source": "rtsp://door", "camera.more": {"camera 2": {"source": "rtsp://yard"}}}
    start(None, two | {"camera.page_host": "0.0.0.0"}, folder=CAMERA_FOLDER)
    camera = start(folder=CAMERA_FOLDER).camera
    assert (camera.source, list(camera.more), camera.is_local) == ("rtsp://door", ["camera 2"], True)
    assert not start(None, {"camera.source": "rtsp://gate"}, folder=CAMERA_FOLDER).camera.more
    assert start().camera is None


@pytest.mark.processes
@pytest.mark.slow
def test_only_the_command_withdraws_the_pictures(tmp_path):
    state = tmp_path / "state-of-agent"
    state.mkdir()
    pictures = write_pictures(tmp_path / "pictures", "cat", "fox")

    def report(*options):
        """Start the agent, and return its journal once it has counted its pictures."""
        with agent(state, *options):
            eventually(lambda: "connected" in (state / "agent.log").read_text(), "a connection", within_s=90)
        return read_record(state / JOURNAL_FILE)

    with running(config_of(tmp_path / "fleet", job={"min_devices": 2})) as (service, http):
        joining = "--aggregator", service.endpoint.http, "--token", token_of(http), "--meter", "none"
        assert report(*joining, "--data", pictures).samples == report().samples == 8
        assert report("--defaults").source != NO_PICTURES.hex()
        assert NO_FOLDER in (state / "agent.log").read_text()
        assert report("--data", pictures).samples == 8

        (tmp_path / "edge.toml").write_text(f'data = "{pictures}"')
        assert "remove data" in edge("withdraw", "--state", state, "--config", tmp_path / "edge.toml", expect=1).stderr
        edge("withdraw", "--state", state)
        assert report().source == NO_PICTURES.hex()
        assert NO_FOLDER not in (state / "agent.log").read_text()
