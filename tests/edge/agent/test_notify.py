"""The notifications that a real agent sends to systemd's socket."""

import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from support.commands.edge_command import COMMAND, ENVIRONMENT, ROOT
from support.commands.edge_support import DEVICE, ScriptedAggregator, broker

from bitfleet.edge.system.waiting import Watchdog, notify


@pytest.fixture
def systemd(socket_path: Path) -> Iterator[socket.socket]:
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as heard:
        heard.bind(str(socket_path))
        heard.settimeout(30.0)
        yield heard


@contextmanager
def agent(aggregator: str, state: Path, systemd: socket.socket) -> Iterator[None]:
    """`bitfleet run` as systemd starts it."""
    environment = ENVIRONMENT | {"NOTIFY_SOCKET": systemd.getsockname(), "WATCHDOG_USEC": "400000"}
    arguments = ["run", "--aggregator", aggregator, "--token", "secret", "--device", DEVICE, "--state", str(state)]
    with subprocess.Popen([*COMMAND, *arguments], cwd=ROOT, env=environment, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.terminate()


@pytest.mark.processes
@pytest.mark.fresh_interpreter
def test_it_reports_ready_and_its_status_and_feeds_the_watchdog(systemd: socket.socket, tmp_path: Path):
    with (
        broker("auto", tmp_path / "broker") as url,
        ScriptedAggregator.running(url) as aggregator,
        agent(aggregator.url, tmp_path / "state", systemd),
    ):
        heard = [systemd.recv(100) for _ in range(6)]
    assert heard == [b"READY=1", b"STATUS=joining", b"STATUS=idle", *[b"WATCHDOG=1"] * 3]


@pytest.mark.processes
def test_an_agent_that_waits_for_its_aggregator_is_alive(systemd: socket.socket, tmp_path: Path):
    with agent("http://127.0.0.1:9", tmp_path / "state", systemd):
        heard = [systemd.recv(100) for _ in range(4)]
    assert heard == [b"READY=1", b"STATUS=joining", b"WATCHDOG=1", b"WATCHDOG=1"]


def test_the_watchdog_is_fed_four_times_per_interval(systemd: socket.socket, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setenv("NOTIFY_SOCKET", systemd.getsockname())
    monkeypatch.setenv("WATCHDOG_USEC", "8000000")
    now = [0.0]
    watchdog = Watchdog(lambda: now[0])
    for _ in range(8):
        now[0] += 1.0
        watchdog.feed()
    notify("end")
    assert [systemd.recv(100) for _ in range(5)] == [*[b"WATCHDOG=1"] * 4, b"end"]


def test_without_systemd_nothing_is_sent(systemd: socket.socket, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.delenv("WATCHDOG_USEC", raising=False)
    monkeypatch.setenv("NOTIFY_SOCKET", systemd.getsockname())
    now = [0.0]
    watchdog = Watchdog(lambda: now[0])
    now[0] += 1e6
    watchdog.feed()
    notify("first")
    monkeypatch.delenv("NOTIFY_SOCKET")
    notify("nobody hears")
    monkeypatch.setenv("NOTIFY_SOCKET", systemd.getsockname())
    notify("last")
    assert [systemd.recv(100) for _ in range(2)] == [b"first", b"last"]
