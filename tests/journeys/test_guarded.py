"""A fleet with TLS: real certificates, a real Mosquitto, and a real agent that joins, trains and is revoked."""

import json
from pathlib import Path

import pytest
import urllib3
from support.commands.edge_command import edge
from support.commands.edge_support import write_digits
from support.commands.in_process import app
from support.fleets.real_fleet import agent, config_of, running, token_of
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto
from typer.testing import CliRunner

from bitfleet.aggregator.transport.mqtt.broker import BrokerError, BrokerUrl
from bitfleet.edge.connection.join import join
from bitfleet.edge.connection.membership import load_membership
from bitfleet.edge.connection.trust import Trust
from bitfleet.protocol.wire.envelope import Stamp, seal
from bitfleet.protocol.wire.membership import join_bytes, split_token
from bitfleet.protocol.wire.messages import Telemetry
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import Topics

pytestmark = needs_mosquitto


@pytest.mark.processes
def test_an_agent_joins_by_fingerprint_trains_is_revoked_and_is_cut_off(tmp_path: Path) -> None:
    """BF-096, BF-097, BF-098."""
    device = tmp_path / "device"
    device.mkdir()
    write_digits(device / "digits.npz")
    with running(config_of(tmp_path)) as (service, http):
        token = token_of(http, group="kitchen")
        assert token.startswith("bf1.")
        where = ("--aggregator", service.endpoint.http, "--device", "pi-1", "--meter", "none")
        with agent(device, *where, "--token", token, "--data", device / "digits.npz") as process:
            eventually(lambda: http.get("/api/v1/status").json()["state"] == "announced", "a round", within_s=60)
            shown = http.get("/api/v1/devices/pi-1").json()
            assert (shown["status"], shown["group"], shown["refusals"]) == ("online", "kitchen", {})
            assert {path.stat().st_mode & 0o777 for path in device.glob("tls.*")} == {0o600}
            membership = load_membership(device)
            assert membership is not None
            assert membership.broker.startswith("mqtts://")
            http.post("/api/v1/devices/pi-1/revoke").raise_for_status()
            assert process.wait(30) == 78
        assert "was revoked" in (device / "agent.log").read_text()
        findings = json.loads(edge("doctor", "--state", device, *where, "--json", expect=1).stdout)
        assert {finding["check"]: finding["verdict"] for finding in findings}["broker"] == "fail"


@pytest.mark.processes
@pytest.mark.parametrize("kind", ["other fleet", "plain", "no token"])
def test_a_misdirected_device_sends_nothing_and_says_why(tmp_path: Path, kind: str) -> None:
    """BF-096: the token is sent only to a server that the token's authority has certified."""
    with running(config_of(tmp_path)) as (service, http):
        token, url = token_of(http), service.endpoint.http
        wrong = {
            "other fleet": token[:-6] + ("AAAAAA" if not token.endswith("AAAAAA") else "BBBBBB"),
            "plain": token,
            "no token": token.split(".")[1],
        }[kind]
        told = url.replace("https:", "http:") if kind == "plain" else url
        with agent(tmp_path, "--aggregator", told, "--device", "pi-1", "--token", wrong) as process:
            said = {
                "other fleet": "this is another fleet, or the connection is intercepted",
                "plain": "expected a URL https://",
                "no token": "join with a token that carries its authority's fingerprint",
            }[kind]
            eventually(lambda: said in (tmp_path / "agent.log").read_text(), said)
            if kind != "no token":
                assert process.wait(60) == 78
        assert not Trust(tmp_path).pinned
        assert http.get("/api/v1/tokens").json()[0]["uses_left"] == 1


@pytest.mark.processes
def test_forged_replayed_and_foreign_messages_are_rejected_and_counted(tmp_path: Path) -> None:
    """BF-003, BF-011, BF-016, BF-019, over a real broker: a valid certificate does not make messages trusted."""
    key, other = SigningKey(bytes(32)), SigningKey(bytes(range(32)))
    trust = Trust(tmp_path / "device")
    trust.folder.mkdir()
    config = config_of(tmp_path)
    with running(config) as (service, http), urllib3.PoolManager() as plain:
        secret, authority = split_token(token_of(http))
        trust.pin(service.endpoint.http, authority)
        with trust.connections(plain) as own:
            join(own, service.endpoint.http, device="pi-1", key=key, token=secret, trust=trust)
        url = BrokerUrl.parse(http.get("/api/v1/status").json()["broker"])
        topics = Topics("test")
        tele, state = topics.device("pi-1", "tele"), topics.device("pi-1", "state")
        with MqttClient(url, "pi-1", context=trust.broker("fleet")) as device:

            def say(number: int, *, sender: str = "pi-1", by: SigningKey = key, to: str = tele) -> bytes:
                told = Telemetry("idle", "", 0.0, 0, 0, 0, 0.0)
                data = seal(told, topic=tele, sender=sender, stamp=Stamp(1, number), time_ms=0, key=by)
                device.publish(to, data)
                return data

            device.publish(tele, say(1))
            say(2, by=other)
            say(3, sender="pi-2", by=other)
            say(4, to=state)
            expected = {"replayed": 1, "forged": 2, "foreign-device": 1}
            eventually(lambda: http.get("/api/v1/devices/pi-1").json()["refusals"] == expected, f"{expected}")
    with running(config) as (service, _):
        arguments = ["explain", "pi-1", "--state", str(config.state_dir), "--json"]
        said = CliRunner().invoke(app, arguments, catch_exceptions=False).stdout
        assert json.loads(said)["refusals"] == expected, "the command line trusts the authority of the folder"


@pytest.mark.smoke
def test_the_embedded_broker_is_only_for_loopback(tmp_path: Path) -> None:
    with pytest.raises(BrokerError, match="install Mosquitto"), running(config_of(tmp_path, broker="embedded")):
        pass


@pytest.mark.processes
def test_a_device_waits_if_approval_is_required(tmp_path: Path) -> None:
    """BF-097. This runs without TLS, as on loopback."""
    asked = {"device": "pi-1", "public_key": SigningKey(bytes(32)).public.raw.hex()}
    with running(config_of(tmp_path, broker="embedded", tls="off", approve="manual")) as (_, http):
        first = http.post("/api/v1/join", json=asked | {"token": token_of(http)})
        signed = asked | {"signature": SigningKey(bytes(32)).sign(join_bytes("pi-1", "")).hex()}
        again = http.post("/api/v1/join", json=signed)
        assert "broker" not in first.json() | again.json()
        assert (first.status_code, again.status_code) == (202, 202)
        assert [row["device"] for row in http.get("/api/v1/applicants").json()] == ["pi-1"]
        http.post("/api/v1/applicants/pi-1/approve").raise_for_status()
        assert http.post("/api/v1/join", json=asked).status_code == 403
        assert http.post("/api/v1/join", json=signed).json()["broker"].startswith("mqtt://")
        assert http.get("/api/v1/ca").status_code == 404
