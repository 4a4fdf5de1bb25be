"""What the agent does to its state folder before it joins."""

from pathlib import Path

import pytest

from bitfleet.edge.agent.service import join
from bitfleet.edge.connection.join import JoinError
from bitfleet.edge.settings.config import read_config
from bitfleet.edge.settings.finding import AgentStart

NOBODY = "http://127.0.0.1:9"


def joined(state: Path, data: Path | None = None) -> int:
    """Return the permissions of a state folder after a first attempt to join."""
    settings = read_config(overrides={"state_dir": state, "aggregator": NOBODY, "device": "pi-1", "data": data})
    with pytest.raises(JoinError):
        join(AgentStart(settings), "a-token", patience_s=0)
    return state.stat().st_mode & 0o7777


def test_an_open_state_folder_is_closed_to_other_users(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    state = tmp_path / "state"
    state.mkdir()
    state.chmod(0o755)
    assert joined(state) == 0o700
    assert "open to other users" not in caplog.text
    state.chmod(0o1777)
    assert joined(state) == 0o1777
    assert f"{state} is open to other users" in caplog.text


def test_a_state_folder_with_pictures_stays_open_to_other_programs(tmp_path: Path) -> None:
    (tmp_path / "pictures").mkdir()
    tmp_path.chmod(0o755)
    assert joined(tmp_path, tmp_path / "pictures") == 0o755
    assert (tmp_path / "token").stat().st_mode & 0o777 == 0o600
