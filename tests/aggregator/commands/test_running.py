"""Commands find the running aggregator, and never send its token anywhere else."""

import errno
import fcntl
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from threading import Thread

import pytest
from support.commands.in_process import app
from typer.testing import CliRunner

from bitfleet.aggregator.api.client import DEFAULT_URL, Client, ClientError, find
from bitfleet.aggregator.storage.state_dir import (
    Endpoint,
    StateDirError,
    default_state_dir,
    is_running,
    likely_state_dir,
    locked,
    noted,
    notes_dir,
    running,
    write_endpoint,
)
from bitfleet.edge.storage.files import exclusive_lock


@pytest.fixture(autouse=True)
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    return tmp_path / "home"


@contextmanager
def aggregator(state: Path, url: str) -> Iterator[Path]:
    """The files of a running aggregator, with a port on which nothing listens."""
    with locked(state), noted(state):
        write_endpoint(state, Endpoint(url, "", ""))
        (state / "admin-token").write_text(f"secret of {state.name}")
        yield state


def token_of(client: Client) -> str:
    return client._headers.get("Authorization", "").removeprefix("Bearer ")


def test_a_single_running_aggregator_needs_no_name(tmp_path: Path) -> None:
    assert likely_state_dir() == default_state_dir()
    with aggregator(tmp_path / "a", "http://127.0.0.1:9") as state:
        assert likely_state_dir() == state
        result = CliRunner().invoke(app, ["open"], env={"BITFLEET_STATE": None, "BITFLEET_URL": None})
        assert result.stdout == "http://127.0.0.1:9\n"
        assert token_of(find(None, likely_state_dir(), {})) == "secret of a"
    assert likely_state_dir() == default_state_dir()
    assert list(notes_dir().iterdir()) == []


def test_of_several_one_must_be_named(tmp_path: Path) -> None:
    with ExitStack() as stack:
        a, b = (
            stack.enter_context(aggregator(tmp_path / name, f"http://127.0.0.1:{port}"))
            for name, port in (("a", 7), ("b", 9))
        )
        assert set(running()) == {a, b}
        with pytest.raises(ClientError, match=r"responds at http://127.0.0.1:8700: none runs on .*--state .*--state "):
            find(None, likely_state_dir(), {}).get("/status")
        stopped = tmp_path / "c"
        stopped.mkdir()
        write_endpoint(stopped, Endpoint("http://localhost:9", "", ""))
        with pytest.raises(
            ClientError, match=rf"no aggregator runs on {stopped}; .* belongs to another one: give --state {b}"
        ):
            find(None, stopped, {})


def test_a_stale_endpoint_file_is_ignored(tmp_path: Path) -> None:
    with aggregator(tmp_path / "a", DEFAULT_URL) as state:
        (state / "lock").write_text("4194304")  # above any process id
        assert running() == []
        assert likely_state_dir() == default_state_dir()


def test_a_process_that_has_a_stopped_aggregators_id_is_not_taken_for_it(tmp_path: Path) -> None:
    with aggregator(tmp_path / "a", DEFAULT_URL) as state:
        assert is_running(state)
    assert (state / "lock").read_text() == str(os.getpid())
    assert not is_running(state)


@pytest.mark.parametrize("lock", [locked, lambda folder: exclusive_lock(folder / "lock")], ids=["aggregator", "agent"])
def test_a_folder_without_locks_is_named_with_a_remedy(lock, tmp_path: Path, monkeypatch) -> None:
    def fail(*_) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    monkeypatch.setattr(fcntl, "flock", fail)
    message = f"state folder {tmp_path} has no file locks .*local disk"
    with pytest.raises((StateDirError, OSError), match=message), lock(tmp_path):
        pass


def test_a_token_is_sent_only_to_its_own_aggregator(tmp_path: Path) -> None:
    with aggregator(tmp_path / "a", "http://127.0.0.1:9") as state:
        for own in ("http://127.0.0.1:9", "http://localhost:9/"):
            assert token_of(find(own, state, {})) == "secret of a"
        for other in ("http://127.0.0.1:7", "https://127.0.0.1:9", "http://192.0.2.1:9"):
            assert token_of(find(other, state, {})) == ""
            assert token_of(find(None, state, {"BITFLEET_URL": other})) == ""
            assert token_of(find(other, state, {"BITFLEET_TOKEN": "mine"})) == "mine"


def test_the_url_of_any_running_aggregator_of_this_user_needs_no_token(tmp_path: Path) -> None:
    with aggregator(tmp_path / "a", "http://127.0.0.1:7"), aggregator(tmp_path / "b", "http://127.0.0.1:9"):
        assert token_of(find("http://127.0.0.1:7", likely_state_dir(), {})) == "secret of a"
        assert token_of(find("http://localhost:9/leaves/north", likely_state_dir(), {})) == "secret of b"


def test_an_agents_join_token_in_the_environment_does_not_replace_the_local_token(tmp_path: Path) -> None:
    environment = {"BITFLEET_TOKEN": "j" * 32}
    with aggregator(tmp_path / "a", "http://127.0.0.1:9") as state:
        for url in (None, "http://127.0.0.1:9"):
            assert token_of(find(url, state, environment)) == "secret of a"
        assert token_of(find("http://127.0.0.1:7", state, environment)) == "j" * 32


def test_a_folder_that_never_ran_gives_its_token_to_nobody(tmp_path: Path) -> None:
    (tmp_path / "admin-token").write_text("secret")
    assert token_of(find(None, tmp_path, {})) == ""


@pytest.mark.parametrize("command", ["status", "pause"])
def test_a_token_follows_no_redirect_and_no_proxy(tmp_path: Path, command: str) -> None:
    heard: list[str] = []

    class Elsewhere(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            heard.append(self.headers.get("Authorization", ""))
            self.send_response(307 if self.server is first else 200)
            self.send_header("Location", f"http://127.0.0.1:{second.server_port}/{command}")
            self.send_header("Content-Length", "0")
            self.end_headers()

        do_POST = do_GET

    with HTTPServer(("127.0.0.1", 0), Elsewhere) as first, HTTPServer(("127.0.0.1", 0), Elsewhere) as second:
        for server in (first, second):
            Thread(target=server.serve_forever, daemon=True).start()
        with aggregator(tmp_path / "a", f"http://127.0.0.1:{first.server_port}") as state:
            environment = {"BITFLEET_URL": None, "http_proxy": f"http://127.0.0.1:{second.server_port}"}
            result = CliRunner().invoke(app, [command, "--state", str(state)], env=environment)
        for server in (first, second):
            server.shutdown()
    assert heard == ["Bearer secret of a"]
    assert f"redirects to http://127.0.0.1:{second.server_port}/{command}" in str(result.exception)


def test_a_read_only_home_folder_does_not_stop_the_aggregator(tmp_path: Path, home: Path) -> None:
    home.write_text("")
    with noted(tmp_path):
        assert running() == []
