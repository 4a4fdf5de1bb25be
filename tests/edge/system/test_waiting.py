"""A device shows what it is waiting for in one line, and removes that line when the wait is over."""

import io
import json
import os
import socket
import ssl
import subprocess
import sys
import threading
from collections.abc import Callable
from contextlib import redirect_stdout, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path

import pytest
import urllib3
from support.commands.edge_command import COMMAND, ENVIRONMENT, ROOT
from support.commands.edge_support import HOST, reply, serving
from support.servers.mqtt_client import eventually

from bitfleet.__main__ import main
from bitfleet.aggregator.transport.certificates import Authority, private_key
from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.agent.provisioning import CLOCK_PATIENCE_S, Provisioner
from bitfleet.edge.connection.membership import MEMBERSHIP_FILE, device_key, load_membership
from bitfleet.edge.settings.config import Config
from bitfleet.edge.storage.journal import Journal, Lifecycle
from bitfleet.edge.system.beacon import show
from bitfleet.edge.system.waiting import FILE
from bitfleet.protocol.wire.signing import SigningKey

SERVER = SigningKey(bytes(32)).public.raw.hex()
JOINED = 201, {"fleet": "test", "server_key": SERVER, "broker": "mqtt://10.0.0.2:1883"}
PROBLEM = {"detail": "the reason"}
LED = "none rc-feedback kbd-numlock timer oneshot heartbeat cpu input mmc1 [mmc0] rfkill-any rfkill0"
"""The triggers of a Raspberry Pi 4's LED, shortened."""


@pytest.fixture
def run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """systemd's folder for run files."""
    folder = tmp_path / "run"
    folder.mkdir()
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(folder))
    return folder


def door(*answers: tuple[int, object]) -> Callable[[BaseHTTPRequestHandler], None]:
    """A server that gives the listed answers to join requests in turn."""
    left = iter(answers)

    def answer(request: BaseHTTPRequestHandler) -> None:
        request.rfile.read(int(request.headers["Content-Length"]))
        status, body = next(left)
        reply(request, status, json.dumps(body).encode())

    return answer


class Joining:
    """A joining device. `told` records the contents of its file at each wait."""

    def __init__(self, folder: Path, run: Path, url: str) -> None:
        self.file, self.told = run / FILE, list[str]()
        self.config = Config(state_dir=folder, device="pi-1", aggregator=url)
        (folder / "token").write_text("secret")

    def start(self, patience: int = 1000) -> None:
        journal, _ = Journal.open(self.config.state_dir / "journal")
        with urllib3.PoolManager() as http:
            key = device_key(self.config.state_dir)
            Provisioner(self.config, journal, key, http, lambda _: self.wait(patience)).membership()

    def wait(self, patience: int) -> bool:
        self.told.append(self.file.read_text())
        return len(self.told) == patience


def test_each_reason_is_shown_and_then_removed(tmp_path: Path, run: Path) -> None:
    with serving(door((503, PROBLEM), (202, {}), JOINED)) as url:
        device = Joining(tmp_path, run, url)
        device.start()
    key = device_key(tmp_path).public.raw.hex()[:16]
    assert device.told == [
        f"pi-1 waits for {url}: returned 503 (the reason)\n",
        f"pi-1 waits for approval: bitfleet device approve pi-1, on the aggregator; its public key begins with {key}\n",
    ]
    assert list(run.iterdir()) == []


def test_an_unset_clock_is_waited_for_before_certificates_are_checked(
    tmp_path: Path, run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It waits until a time server answers, or for two minutes if there is none."""
    now_s = 5.0
    monkeypatch.setattr("bitfleet.edge.agent.provisioning.time.time", lambda: now_s)
    device = Joining(tmp_path, run, "https://127.0.0.1:9")
    device.start(CLOCK_PATIENCE_S + 1)
    assert all("a time server: this device's clock says 1970-01-01" in told for told in device.told[:-1])
    assert "nothing listens on that port" in device.told[-1]
    now_s = 2e9
    device.told.clear()
    device.start(1)
    assert "nothing listens on that port" in device.told[0]


def test_a_clock_that_is_years_ahead_is_reported_as_the_reason(tmp_path: Path, run: Path) -> None:
    """To such a device every certificate looks expired. The test uses one that really is."""
    authority, key = Authority.open(tmp_path, "test"), private_key(tmp_path / "server.key")
    (tmp_path / "server.crt").write_bytes(authority.server(key.public_key(), [HOST], now=1e9))
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")

    def serve_once() -> None:
        with suppress(OSError), context.wrap_socket(listener.accept()[0], server_side=True):
            pass

    with socket.create_server((HOST, 0)) as listener:
        thread = threading.Thread(target=serve_once)
        thread.start()
        device = Joining(tmp_path, run, f"https://{HOST}:{listener.getsockname()[1]}")
        device.start(1)
        thread.join()
    assert "its certificate has expired, by this device's clock; set the clock" in device.told[0]


def test_a_device_that_lost_its_membership_rejoins_with_a_new_token(tmp_path: Path, run: Path) -> None:
    with serving(door(JOINED, JOINED, JOINED)) as url:
        device = Joining(tmp_path, run, url)
        device.start()
        (tmp_path / MEMBERSHIP_FILE).unlink()
        (tmp_path / "token").write_text("new")
        device.start()
        journal, _ = Journal.open(tmp_path / "journal")
        journal.move(Lifecycle.REVOKED)
        (tmp_path / "token").write_text("new")
        device.start()
    assert load_membership(tmp_path) is not None
    assert Journal.open(tmp_path / "journal")[0].record.lifecycle is Lifecycle.IDLE


@pytest.fixture
def apart() -> list[str]:
    """A command prefix that leaves only the loopback network."""
    prefix = ["unshare", "--map-root-user", "--net"]
    if subprocess.run([*prefix, "true"], capture_output=True, check=False).returncode != 0:
        pytest.skip("this user may not make a network of his own")
    return prefix


@pytest.mark.processes
def test_a_board_without_a_network_says_so_until_it_is_stopped(tmp_path: Path, run: Path, apart: list[str]) -> None:
    arguments = ["run", "--state", str(tmp_path / "state"), "--aggregator", "http://10.0.0.2:8700", "--token", "secret"]
    environment = ENVIRONMENT | {"RUNTIME_DIRECTORY": str(run)}
    with subprocess.Popen([*apart, *COMMAND, *arguments], cwd=ROOT, env=environment, stderr=subprocess.PIPE) as agent:
        eventually((run / FILE).exists, "its file")
        said = (run / FILE).read_text()
        agent.terminate()
        assert agent.wait(60) == 0
    assert "not reachable: this device has no network; check the cable," in said
    assert list(run.iterdir()) == []


def test_if_only_the_user_can_help_the_line_stays_and_systemd_does_not_restart_it(
    tmp_path: Path, run: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with serving(door((403, PROBLEM))) as url:
        arguments = ["run", "--state", str(tmp_path / "state"), "--aggregator", url, "--token", "used"]
        monkeypatch.setattr(sys, "argv", ["bitfleet", *arguments])
        with pytest.raises(SystemExit) as ended:
            main()
    assert ended.value.code == 78
    said = (run / FILE).read_text()
    assert "waits for you: " in said
    assert "token rejected (the reason); ask the operator for a new one" in said


def test_the_console_shows_each_line_and_the_led_blinks_until_the_wait_is_over(tmp_path: Path) -> None:
    led, waiting = tmp_path / "leds" / "ACT", tmp_path / FILE
    led.mkdir(parents=True)
    (led / "trigger").write_text(LED)
    (led / "brightness").write_text("0")
    waiting.write_text("pi-1 waits for \x1b[2Japproval\n")
    thread = threading.Thread(target=show, args=(waiting, tmp_path / "leds", 0.01))
    with redirect_stdout(io.StringIO()) as console:
        thread.start()
        seen = set[str]()
        eventually(lambda: seen.add((led / "brightness").read_text()) or seen >= {"0", "1"}, "both")
        assert (led / "trigger").read_text() == "none"
        write_atomic(waiting, b"pi-1 waits for the broker\n")  # as the agent does: an empty file ends the wait
        eventually(lambda: console.getvalue().count("\n") > 1, "the second line")
        waiting.unlink()
        thread.join()
    assert (led / "trigger").read_text() == "mmc0"
    assert console.getvalue() == "bitfleet: pi-1 waits for  [2Japproval\nbitfleet: pi-1 waits for the broker\n"


@pytest.mark.processes
def test_a_board_without_an_led_and_a_file_that_is_a_link_cause_no_error(tmp_path: Path) -> None:
    """It runs as under systemd: standalone, with only the standard library."""
    (tmp_path / FILE).symlink_to("/etc/passwd")
    command = [sys.executable, "-I", "-S", "edge/system/beacon.py", tmp_path / FILE]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert ran.stdout == ""
    assert os.path.lexists(tmp_path / FILE)
