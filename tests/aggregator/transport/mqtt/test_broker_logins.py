"""A broker with passwords: devices receive their own login, and nobody else sees one."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest
from support.servers.mqtt_client import eventually
from support.servers.programs import needs, needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.config import ConfigError, load
from bitfleet.aggregator.server.service import open_service
from bitfleet.aggregator.storage.state_dir import admin_token
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl, NoBroker, protocol_level
from bitfleet.edge.connection.mqtt import V5, Address, Connection, Unreachable

HOST = "127.0.0.1"
NETWORK = "cnn4:width=0.5,input=1x8x8,classes=2"
AGGREGATOR_PASSWORD, DEVICE_PASSWORD = "for-the-aggregator", "for-devices"


@pytest.fixture
def port(tmp_path: Path) -> Iterator[int]:
    """A Mosquitto that requires a password."""
    folder = tmp_path / "broker"
    folder.mkdir()
    port, passwords = ports.free_port(HOST), folder / "passwords"
    passwords.touch(mode=0o600)
    for user, password in (("agg", AGGREGATOR_PASSWORD), ("dev", DEVICE_PASSWORD)):
        subprocess.run([needs("mosquitto_passwd"), "-b", passwords, user, password], check=True, capture_output=True)
    lines = [f"listener {port} {HOST}", "allow_anonymous false", f"password_file {passwords}", "user root"]
    (folder / "mosquitto.conf").write_text("\n".join(lines) + "\n")
    with subprocess.Popen([needs("mosquitto"), "-c", folder / "mosquitto.conf"], stderr=subprocess.DEVNULL) as process:
        try:
            eventually(lambda: _answers(port), "the broker")
            yield port
        finally:
            process.terminate()


def _answers(port: int) -> bool:
    try:
        return protocol_level(HOST, port) > 0
    except NoBroker:
        return False


@pytest.mark.processes
@needs_mosquitto
def test_a_login_reaches_devices_and_is_shown_nowhere(
    port: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    state, advertised = tmp_path / "state", f"mqtt://dev:{DEVICE_PASSWORD}@{HOST}:{port}"
    settings = {
        "state_dir": state,
        "http_port": 0,
        "broker": f"mqtt://agg:{AGGREGATOR_PASSWORD}@{HOST}:{port}",
        "advertise_broker": advertised,
        "job": {"architecture": NETWORK},
    }
    with caplog.at_level("DEBUG"), open_service(load(environment={}, overrides=settings)) as service:
        assert service.link.wait(60), "the aggregator logs in"
        token = {"Authorization": f"Bearer {admin_token(state)}"}
        with httpx.Client(base_url=service.endpoint.http, headers=token, trust_env=False) as http:
            assert http.get("/api/v1/status").json()["broker"] == f"mqtt://…@{HOST}:{port}"
            shown = [http.get(path).text for path in ("/api/v1/status", "/api/v1/summary", "/metrics", "/")]
        told = service.api.broker_for(HOST)
        assert told == advertised
        device = Connection(Address.parse(told), "pi-1", V5)
        device.open()
        device.close()
        with pytest.raises(Unreachable, match="ot authori"):
            Connection(Address.parse(f"mqtt://{HOST}:{port}"), "pi-1", V5).open()
    shown += [
        caplog.text,
        (state / "endpoint.json").read_text(),
        repr(Address.parse(told)),
        repr(BrokerUrl.parse(told)),
    ]
    assert not [text for text in shown if DEVICE_PASSWORD in text or AGGREGATOR_PASSWORD in text]


@pytest.mark.parametrize(
    "line",
    [
        "broker = 'mqtt://bob:PASSWORD@127.0.0.1:99999'",
        "advertise_broker = 'mqtt://bob:PASSWORD@127.0.0.1/x'",
        "advertise_broker = 'mqtt://bob:PASS#WORD@127.0.0.1'",
        "advertise_broker = 'mqtt://bob:PASS@WORD/@127.0.0.1'",
        "advertised_broker = 'mqtt://bob:PASSWORD@127.0.0.1'",
        "broker = ['mqtt://bob:PASSWORD@127.0.0.1']",
        "database = ['postgresql://bob:PASSWORD@127.0.0.1/db']",
    ],
)
def test_a_wrong_setting_is_reported_without_its_password(line: str, tmp_path: Path) -> None:
    file = tmp_path / "fleet.toml"
    file.write_text(f"{line}\n[job]\narchitecture = '{NETWORK}'\n")
    with pytest.raises(ConfigError, match=line.split(" = ", maxsplit=1)[0]) as refused:
        load(file, environment={"BITFLEET_STATE": str(tmp_path)})
    assert "PASS" not in str(refused.value)
    assert "WORD" not in str(refused.value)
