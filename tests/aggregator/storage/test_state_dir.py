"""The state folder: its secrets, its lock, and its record of the last run."""

import json
from pathlib import Path

import pytest

from bitfleet.aggregator.storage import state_dir
from bitfleet.aggregator.storage.state_dir import SecretError, StateDirError, admin_token, locked, server_key


def test_keys_are_made_once_and_must_be_whole_and_private(tmp_path: Path) -> None:
    assert server_key(tmp_path).raw == server_key(tmp_path).raw
    assert admin_token(tmp_path) == admin_token(tmp_path)
    (tmp_path / "server-key").write_bytes(b"short")
    with pytest.raises(SecretError, match=r"server-key has 5 bytes, expected 32"):
        server_key(tmp_path)
    (tmp_path / "admin-token").write_text("\n")
    with pytest.raises(SecretError, match=r"admin-token is empty"):
        admin_token(tmp_path)


def test_files_open_to_other_users_are_made_private_at_startup(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    state = tmp_path / "state"
    state.mkdir()
    token = admin_token(state)
    for path, mode in ((state, 0o755), (state / "admin-token", 0o644)):
        path.chmod(mode)
    with locked(state):
        assert admin_token(state) == token
    assert [path.stat().st_mode & 0o777 for path in (state, state / "admin-token")] == [0o700, 0o600]
    assert f"{state}/admin-token was open to other users" in caplog.text

    state.chmod(0o755)

    def refuse(path: Path, _mode: int) -> None:
        raise PermissionError(f"{path}: Operation not permitted")

    monkeypatch.setattr(Path, "chmod", refuse)  # as for a mounted folder of another user
    with locked(state):
        assert f"{state} is open to other users" in caplog.text


def test_a_shared_folder_keeps_its_permissions(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    tmp_path.chmod(0o1777)  # like /tmp
    with locked(tmp_path):
        assert tmp_path.stat().st_mode & 0o7777 == 0o1777
    assert "is open to other users" in caplog.text


def test_a_guessable_token_causes_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    admin_token(tmp_path)
    assert not caplog.messages
    (tmp_path / "admin-token").write_text("secret")
    assert admin_token(tmp_path) == "secret"
    assert "has 6 characters and can be guessed" in caplog.text


def test_a_damaged_record_of_the_last_run_is_ignored(tmp_path: Path) -> None:
    for text in ("", "{", "[]", json.dumps({"http": "x"})):
        (tmp_path / "endpoint.json").write_text(text)
        assert state_dir.read_endpoint(tmp_path) is None


def test_a_folder_that_cannot_be_made_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(StateDirError, match=r"file/state: Not a directory"), locked(tmp_path / "file/state"):
        pass
