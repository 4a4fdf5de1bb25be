"""The configurations for external brokers match SPEC's table. The one for Mosquitto is tested on a real broker."""

import json
import os
import re
import ssl
import subprocess
import time
import xml.etree.ElementTree as ET
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from support.commands.in_process import app
from support.servers.certificates import pass_for
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs, needs_mosquitto
from typer.testing import CliRunner

from bitfleet.aggregator import ports
from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.transport.certificates import Keyring
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, NoBroker, protocol_level
from bitfleet.aggregator.transport.mqtt.configurations import KINDS
from bitfleet.protocol.wire.topics import DEVICE_RIGHTS, Act, Topics

TOPICS = Topics("test")
ROOT = TOPICS.root
Rights = set[tuple[str, str]]
NETWORK = "resnet18:width=0.0625,stem=3x3,input=1x8x8,classes=10"


def table(own: str) -> Rights:
    return {(right.act.value, right.filter(ROOT, own)) for right in DEVICE_RIGHTS}


def in_access(text: str) -> Rights:
    acts = {"write": Act.PUBLISH.value, "read": Act.SUBSCRIBE.value}
    return {(acts[verb], topic) for verb, topic in re.findall(r"^pattern (\w+) (\S+)$", text, re.MULTILINE)}


def in_acl(text: str) -> Rights:
    return set(re.findall(r'^\{allow, all, (\w+), \["([^"]+)"\]\}\.$', text, re.MULTILINE))


def in_realm(text: str) -> Rights:
    roles = {role.findtext("id"): role for role in ET.fromstring(text).findall("mqtt/roles/role")}
    permissions = roles["device"].iter("permission")
    return {(str(each.findtext("activity")).lower(), str(each.findtext("topic"))) for each in permissions}


@pytest.mark.parametrize(
    ("kind", "file", "read", "own"),
    [
        ("mosquitto", "access", in_access, "%u"),
        ("vernemq", "access", in_access, "%u"),
        ("emqx", "acl.conf", in_acl, "${username}"),
        ("hivemq", "file-realm.xml", in_realm, "${authentication-key}"),
    ],
)
def test_every_broker_is_given_exactly_the_table(kind: str, file: str, read: object, own: str) -> None:
    assert callable(read)
    assert read(KINDS[kind](ROOT, "/etc/bitfleet", 8883)[file]) == table(own)


@pytest.mark.parametrize("kind", KINDS)
def test_every_broker_requires_certificates_takes_names_from_them_and_sets_limits(kind: str) -> None:
    text = "".join(KINDS[kind](ROOT, "/etc/bitfleet", 8883).values())
    asked = {
        "mosquitto": ["require_certificate true", "use_username_as_clientid true", "max_packet_size 262144"],
        "vernemq": ["require_certificate = on", "reg.client_id == reg.username", "max_message_size = 262144"],
        "emqx": ["fail_if_no_peer_cert = true", "peer_cert_as_clientid = cn", "max_packet_size = 256KB"],
        "hivemq": ["<client-authentication-mode>REQUIRED", "subject-common-name", "<max-packet-size>262144"],
    }[kind]
    for line in (*asked, "50000", "8883", "/etc/bitfleet/server."):
        assert line in text
    for file, content in KINDS[kind](ROOT, "/etc/bitfleet", 8883).items():
        if file.endswith(".xml"):
            ET.fromstring(content)


DEBIAN = """persistence true
persistence_location {folder}/
include_dir {folder}/conf.d
"""
"""The relevant lines of Debian's mosquitto.conf."""


@pytest.fixture(params=["from Debian's configuration", "by itself, as user mosquitto"])
def outside(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[tuple[BrokerUrl, Keyring]]:
    """Start Mosquitto with the files that the command wrote, following their instructions."""
    port, state = ports.free_port("127.0.0.1"), tmp_path / "state"
    by_itself, root = request.param.startswith("by itself"), os.geteuid() == 0
    with TemporaryDirectory() as folder:  # the user mosquitto cannot read `tmp_path`
        out = Path(folder)
        line = ["broker-config", "mosquitto", "--out", folder, "--state", str(state), "--fleet", "test"]
        ran = CliRunner().invoke(app, [*line, "--port", str(port), "--name", "127.0.0.1"], catch_exceptions=False)
        assert ran.exit_code == 0, ran.output
        assert (out / "server.key").stat().st_mode & 0o077 == 0
        config = out / "mosquitto.conf"
        if not by_itself:
            (out / "conf.d").mkdir()
            config = config.rename(out / "conf.d" / "bitfleet.conf")
            config = out / "debian.conf"
            config.write_text(DEBIAN.format(folder=folder))
        if root:
            subprocess.run(["chown", "-R", "mosquitto", folder], check=True)
        keyring = Keyring(state / "tls", "test", (), time.time)
        user = "mosquitto" if root and by_itself else None
        with subprocess.Popen([needs("mosquitto"), "-c", config], stderr=subprocess.DEVNULL, user=user) as process:
            try:
                probe = keyring.client_context("probe")
                eventually(lambda: _answers(port, probe), "the broker")
                yield BrokerUrl("127.0.0.1", port, tls=True), keyring
            finally:
                process.terminate()


@pytest.mark.processes
@needs_mosquitto
def test_the_aggregator_and_its_devices_use_an_external_broker(
    outside: tuple[BrokerUrl, Keyring], tmp_path: Path
) -> None:
    url, keyring = outside
    settings = {
        "state_dir": tmp_path / "state",
        "fleet": "test",
        "http_port": 0,
        "broker": str(url),
        "broker_trust": "fleet",
        "tls": "on",
        "job": {"architecture": NETWORK},
    }
    config = load(environment={}, overrides=settings)
    with open_service(config) as service:
        assert service.link.wait(60), "the aggregator is let in by its certificate"
        assert service.api.broker_for("aggregator.lan") == str(url)
        own = pass_for(keyring, "pi-1", tmp_path)
        with MqttClient(url, "pi-1", context=own.context) as device:
            device.subscribe(TOPICS.server_state)
            eventually(lambda: device.on(TOPICS.server_state), "the aggregator's state")
    with pytest.raises(ConfigError, match="broker_trust = 'me'"):
        load(environment={}, overrides=settings | {"broker_trust": "me"})


FOLDER = '/etc/Küche & <b>/o\'neill "x" {1}'


def test_a_folder_is_quoted_as_each_format_does() -> None:
    assert f"\ncafile {FOLDER}/ca.crt\n" in KINDS["mosquitto"](ROOT, FOLDER, 8883)["mosquitto.conf"]
    quoted = re.findall(
        r'(?:file|path) = ("(?:[^"\\]|\\.)*")[}\]\n]', KINDS["emqx"](ROOT, FOLDER, 8883)["bitfleet.conf"]
    )
    assert [json.loads(each) for each in quoted] == [
        f"{FOLDER}/{name}" for name in ("ca.crt", "server.crt", "server.key", "acl.conf")
    ]
    paths = [each.text for each in ET.fromstring(KINDS["hivemq"](ROOT, FOLDER, 8883)["config.xml"]).iter("path")]
    assert paths == [f"{FOLDER}/server.p12", f"{FOLDER}/ca.p12"]


@pytest.mark.parametrize(
    ("kind", "option", "value", "told"),
    [
        ("mosquitto", "--installed", "/etc/a\nlistener 1883", r"mosquitto cannot name a folder with '\n' in it"),
        ("vernemq", "--installed", "/etc/a#b", "vernemq cannot name a folder with '#' in it"),
        ("emqx", "--installed", "/etc/a\nb", r"emqx cannot name a folder with '\n' in it"),
        ("hivemq", "--installed", "/etc/${HOME}", "hivemq cannot name a folder with '${' in it"),
        ("mosquitto", "--name", 'mqtt lan"<b>', "expected host names and addresses"),
        ("mosquitto", "--port", "70000", "70000"),
    ],
)
def test_values_that_a_configuration_cannot_express_are_rejected_before_writing(
    tmp_path: Path, kind: str, option: str, value: str, told: str
) -> None:
    line = ["broker-config", kind, "--out", str(tmp_path / "x"), "--state", str(tmp_path / "state"), option, value]
    ran = CliRunner().invoke(app, line, env={"COLUMNS": "300"})
    assert ran.exit_code == 2
    assert told in ran.output
    assert not list(tmp_path.iterdir())


def test_a_broker_that_is_not_known_is_reported() -> None:
    ran = CliRunner().invoke(app, ["broker-config", "rabbit", "--out", "x"], env={"COLUMNS": "200"})
    assert ran.exit_code == 2
    assert "mosquitto, vernemq, emqx, hivemq" in " ".join(ran.output.split())


def _answers(port: int, context: ssl.SSLContext) -> bool:
    try:
        protocol_level("127.0.0.1", port, context=context)
    except NoBroker:
        return False
    return True
