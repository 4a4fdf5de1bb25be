"""Notifications reach a real HTTP server once, across restarts and failures, and never reveal their URLs."""

import json
import logging
import os
import ssl
import sys
import time
from base64 import b64decode
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import delete, text
from support.commands.edge_support import reply, serving
from support.commands.in_process import app
from support.fleets.fleet import Fleet
from support.fleets.real_fleet import config_of, running
from support.servers.mqtt_client import eventually
from support.servers.programs import needs_mosquitto
from typer.testing import CliRunner

from bitfleet.aggregator.config import load_notify, read_file
from bitfleet.aggregator.errors import AggregatorError
from bitfleet.aggregator.health import notifications
from bitfleet.aggregator.health.notifications import FILE, Notification, NotificationError, Notifier, recipients_of
from bitfleet.aggregator.storage.tables import Pause
from bitfleet.aggregator.transport.certificates import Authority, private_key
from bitfleet.protocol.wire.messages import Fault, Status

pytestmark = pytest.mark.filterwarnings("ignore:.imghdr. is deprecated")  # Apprise imports it

SECRET = "s3cr3t"


@dataclass
class Hook:
    url: str = ""
    failing: dict[str, int] = field(default_factory=dict)
    accepted: list[dict[str, Any]] = field(default_factory=list)
    rejected: list[dict[str, Any]] = field(default_factory=list)

    def answer(self, request: BaseHTTPRequestHandler) -> None:
        name = request.path.rpartition("/")[2]
        body = json.loads(request.rfile.read(int(request.headers["Content-Length"])))
        (self.rejected if name in self.failing else self.accepted).append(body | {"to": name})
        reply(request, self.failing.get(name, 200), b"", Location="/elsewhere")

    def events(self, name: str = "a") -> list[str]:
        return [each["event"] for each in self.accepted if each["to"] == name]

    def notifier(self, fleet: Fleet, folder: Path, names: str = "a") -> Notifier:
        return Notifier(fleet.shared, recipients_of([f"{self.url}/{name}" for name in names]), folder)


@pytest.fixture
def hook(caplog: pytest.LogCaptureFixture) -> Iterator[Hook]:
    caplog.set_level(logging.INFO)
    made = Hook()
    with serving(made.answer) as url:
        made.url = f"{url}/{SECRET}"
        yield made
    assert not [record for record in caplog.get_records("call") if SECRET in record.getMessage()]


def set_problem(fleet: Fleet, because: str | None) -> None:
    with fleet.context.store.transaction() as session:
        session.execute(delete(Pause))
        if because is not None:
            session.add(Pause(because=because))


def watch(fleet: Fleet, notifier: Notifier, seconds: float = 600) -> None:
    notifier.check()
    fleet.clock.pass_(seconds)
    notifier.check()


@pytest.mark.smoke
def test_a_problem_and_its_end_are_sent_once_across_restarts(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    for because in ("a reason", "another reason", None, None, "again"):
        set_problem(fleet, because)
        watch(fleet, hook.notifier(fleet, tmp_path))
    assert hook.events() == ["critical", "resolved", "critical"]
    first, second, _ = hook.accepted
    assert "\nbitfleet job resume" in first["message"]
    assert second["message"] == "Resolved after 20 min: Rounds are paused: a reason"
    assert first["problem"] == second["problem"]
    assert SECRET not in (tmp_path / FILE).read_text()


@pytest.mark.scenario
def test_each_camera_that_stays_dead_is_reported(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    notifier, (door, gate) = hook.notifier(fleet, tmp_path), fleet.connected("door", "gate")
    gate.say_birth(camera="https://gate.local:8710/")
    door.say_birth(camera="https://door.local:8710/", faults=(Fault("camera", "camera: the picture is frozen"),))
    for change in (lambda: None, lambda: gate.say_state(Status.OFFLINE), lambda: door.say_birth(faults=())):
        change()
        fleet.run()
        watch(fleet, notifier, 40)
    cameras = [each["problem"] for each in hook.accepted if each["problem"]["kind"] == "error"]
    assert [each["devices"] for each in cameras] == [["door"], ["door", "gate"]]
    assert cameras[0]["summary"] == "door reports an error: camera: the picture is frozen"


@pytest.mark.scenario
@pytest.mark.parametrize("proxy", ["socks://me:s3cr3t@127.0.0.1:1", "socks5://127.0.0.1:1", "127.0.0.1:1"])
def test_an_unusable_proxy_is_named_unless_the_host_is_exempt(
    proxy: str, hook: Hook, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)
    monkeypatch.setenv("ALL_PROXY", proxy)
    (recipient,), message = recipients_of([f"{hook.url}/a"]), Notification("test", "fleet", "title", "text", 0.0)
    with pytest.raises(NotificationError, match="the proxy in ALL_PROXY") as raised:
        recipient.send(message)
    assert SECRET not in str(raised.value)
    for exempt in ("127.0.0.1", ".lan, 127.0.0.0/8", "*", hook.url.split("/")[2]):
        monkeypatch.setenv("NO_PROXY", exempt)
        recipient.send(message)
    assert len(hook.accepted) == 4


@pytest.mark.scenario
def test_the_logins_of_a_web_hook_and_its_proxy_are_sent_as_headers(monkeypatch: pytest.MonkeyPatch) -> None:
    heard = []

    def accept(request: BaseHTTPRequestHandler) -> None:
        request.rfile.read(int(request.headers["Content-Length"]))
        logins = (request.headers[name].removeprefix("Basic ") for name in ("Authorization", "Proxy-Authorization"))
        heard.append((request.path, *(b64decode(login).decode() for login in logins)))
        reply(request, 204, b"")

    with serving(accept) as url:
        monkeypatch.setenv("http_proxy", url.replace("//", "//proxy:p%40ss@"))
        monkeypatch.setenv("no_proxy", "")
        (recipient,) = recipients_of([url.replace("//", "//me:k%C3%A4se@") + "/hook?a=1"])
        recipient.send(Notification("test", "fleet", "title", "text", 0.0))
    assert heard == [(f"{url}/hook?a=1", "me:käse", "proxy:p@ss")]


@pytest.mark.scenario
def test_a_private_authority_is_trusted_only_through_ssl_cert_file(
    hook: Hook, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority.open(tmp_path, "test")
    key = private_key(tmp_path / "server.key")
    (tmp_path / "server.crt").write_bytes(authority.server(key.public_key(), ["127.0.0.1"], time.time()))
    (tmp_path / "trusted.pem").write_text(authority.pem)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "server.crt", tmp_path / "server.key")
    monkeypatch.setenv("no_proxy", "*")
    monkeypatch.delenv("SSL_CERT_FILE", raising=False)
    message = Notification("test", "fleet", "title", "text", 0.0)
    with serving(hook.answer, tls=context) as url:
        (recipient,) = recipients_of([f"{url}/a"])
        with pytest.raises(NotificationError, match="its certificate is not trusted"):
            recipient.send(message)
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "trusted.pem"))
        recipient.send(message)
    assert hook.events() == ["test"]


def test_minor_and_brief_problems_and_brief_recoveries_are_not_sent(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    notifier = hook.notifier(fleet, tmp_path)
    for because, seconds in [("", 600), ("brief", 20), (None, 20), ("lasting", 600), (None, 100), ("back", 600)]:
        set_problem(fleet, because)
        watch(fleet, notifier, seconds)
    assert [each["problem"]["summary"] for each in hook.accepted] == ["Rounds are paused: lasting"]


@pytest.mark.scenario
def test_failed_deliveries_are_retried_in_order_for_that_recipient(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    hook.failing["a"] = 503
    for because in ("a reason", None):
        set_problem(fleet, because)
        watch(fleet, notifier := hook.notifier(fleet, tmp_path, "ab"))
    assert (hook.events("a"), len(hook.rejected)) == ([], 3)
    hook.failing.clear()
    watch(fleet, notifier)
    assert hook.events("a") == hook.events("b") == ["critical", "resolved"]
    assert {each["id"] for each in hook.rejected} == {hook.accepted[2]["id"]}


def test_a_new_recipient_receives_open_problems(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    (tmp_path / FILE).write_text("{damaged")
    set_problem(fleet, "a reason")
    for names in ("a", "bab"):
        watch(fleet, hook.notifier(fleet, tmp_path, names))
    assert hook.events("a") == hook.events("b") == ["critical"]


def test_notifications_need_neither_disk_nor_database(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    notifier = hook.notifier(fleet, tmp_path / "missing")
    set_problem(fleet, "a reason")
    watch(fleet, notifier)
    for change in ("devices RENAME TO gone", "gone RENAME TO devices"):
        with fleet.context.store.engine.begin() as connection:
            connection.execute(text(f"ALTER TABLE {change}"))
        watch(fleet, notifier)
    (tmp_path / "missing").mkdir()
    notifier.check()
    watch(fleet, hook.notifier(fleet, tmp_path / "missing"))
    assert hook.events() == ["critical", "critical", "resolved"]
    assert "database" in hook.accepted[2]["message"]


@pytest.mark.scenario
def test_apprise_delivers_without_mentions(fleet: Fleet, hook: Hook, tmp_path: Path) -> None:
    set_problem(fleet, "@everyone <!channel>")
    watch(fleet, Notifier(fleet.shared, recipients_of([hook.url.replace("http", "json")]), tmp_path))
    (sent,) = hook.accepted
    assert sent["type"] == "failure"
    assert "@\u200beveryone <\u200b!channel>" in sent["message"]


@pytest.mark.processes
@needs_mosquitto
def test_a_running_aggregator_notifies(hook: Hook, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(notifications, "CHECK_EVERY_S", 0.1)
    monkeypatch.setattr(notifications, "CRITICAL_AFTER_S", 0)
    config = config_of(tmp_path, notify=[hook.url], keep_free_mb=10**9, page=False)
    with running(config):
        eventually(lambda: "disk-full" in [each["problem"]["kind"] for each in hook.accepted], "a notification")
    assert SECRET not in repr(config)


@pytest.mark.scenario
def test_the_command_tries_every_recipient_and_follows_no_redirect(hook: Hook) -> None:
    hook.failing = {"b": 307, "c": 500}
    urls = f"{hook.url}/b {hook.url.replace('http', 'json')}/c {hook.url}/a"
    result = CliRunner().invoke(app, ["notify-test"], env={"BITFLEET_NOTIFY": urls})
    assert (result.exit_code, len(hook.accepted), hook.events()) == (1, 1, ["test"])
    assert "notify[0] (http): the server responded with status 307" in result.output
    assert "notify[1] (json): not delivered" in result.output
    assert SECRET not in result.output


@pytest.mark.scenario
@pytest.mark.parametrize(
    "setting",
    [
        'notify = ["s3cr3t"]',
        'notify = "nothing://s3cr3t"',
        'notify = ["http://host:s3cr3t"]',
        'notify = [{url = "ntfy://s3cr3t"}]',
        'notfy = ["ntfy://s3cr3t"]',
        '[job]\nnotify = ["ntfy://s3cr3t"]',
    ],
)
def test_wrong_settings_do_not_reveal_the_url(setting: str, tmp_path: Path) -> None:
    (tmp_path / "fleet.toml").write_text(setting)
    with pytest.raises(AggregatorError, match="notify") as raised:
        recipients_of(load_notify(read_file(tmp_path / "fleet.toml"))[1])
    assert SECRET not in str(raised.value)


def test_missing_apprise_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "apprise", None)
    with pytest.raises(NotificationError, match="pip install apprise"):
        recipients_of(["json://127.0.0.1"])
