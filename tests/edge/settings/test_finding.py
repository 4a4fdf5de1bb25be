"""Which agent a command means."""

import json
import os
from pathlib import Path

import pytest
from support.commands.edge_command import ENVIRONMENT, edge

from bitfleet.edge.commands.starting import settings_of
from bitfleet.edge.settings import finding
from bitfleet.edge.settings.config import default_state_dir
from bitfleet.edge.settings.finding import find_settings, installed_settings, installed_state
from bitfleet.edge.storage.files import CAMERA_PICTURES, MEMBERSHIP_FILE
from bitfleet.edge.storage.permissions import Access


@pytest.fixture(autouse=True)
def _installed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("_BITFLEET_SYSTEM_ROOT", str(tmp_path))
    installed_state().mkdir(parents=True)
    installed_settings().parent.mkdir(parents=True)
    installed_settings().write_text(f'state_dir = "{installed_state()}"\nthreads = 3\ndevice = "kitchen"\n')


def test_options_win_then_variables_then_an_own_agent_then_the_installed_one(tmp_path: Path, monkeypatch) -> None:
    assert (find_settings().state_dir, find_settings().threads) == (installed_state(), 3)
    assert find_settings(threads=2).threads == 2
    default_state_dir().mkdir(parents=True)
    (default_state_dir() / MEMBERSHIP_FILE).touch()
    assert (find_settings().state_dir, find_settings().threads) == (default_state_dir(), 0)
    monkeypatch.setenv("BITFLEET_EDGE_STATE", str(tmp_path / "named"))
    assert find_settings().state_dir == tmp_path / "named"
    assert find_settings(state=tmp_path / "typed").state_dir == tmp_path / "typed"


def test_what_a_failed_attempt_to_join_or_a_camera_has_left_is_no_agent() -> None:
    default_state_dir().mkdir(parents=True)
    for name in ("device.key", "journal", "lock", "token", "camera", "models"):
        (default_state_dir() / name).touch()
    assert find_settings().state_dir == installed_state()


def test_a_user_takes_only_harmless_and_valid_settings_from_the_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(finding, "access_to", lambda _: Access.USER)
    published = {"threads": 2, "provider": "of a newer agent", "battery_command": ["id"], "data": "/no/such/folder"}
    (installed_state() / "public").mkdir()
    (installed_state() / "public/settings.json").write_text(json.dumps(published))
    found = find_settings(state=installed_state())
    assert (found.threads, found.provider, found.battery_command, found.data) == (2, "auto", (), None)


def test_the_empty_folder_that_the_package_makes_for_a_camera_is_not_taken_for_pictures() -> None:
    pictures = installed_state() / CAMERA_PICTURES
    pictures.mkdir(parents=True)
    assert settings_of(None).data is None
    (pictures / "cat").mkdir()
    assert settings_of(None).data == pictures


@pytest.mark.processes
def test_a_new_agent_does_not_take_over_the_installed_one(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("HOME", "_BITFLEET_SYSTEM_ROOT"):
        monkeypatch.setitem(ENVIRONMENT, name, os.environ[name])
    assert edge("key").stdout.startswith("kitchen ")
    before = sorted(installed_state().iterdir())
    edge("run", "--token", "bf1.secret.print", expect=78)  # it has no aggregator
    assert sorted(installed_state().iterdir()) == before
    assert (default_state_dir() / "device.key").exists()
