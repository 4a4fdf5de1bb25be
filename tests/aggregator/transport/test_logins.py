"""Without TLS, both of the aggregator's brokers admit each device only with its login, and only to its own topics."""

import shutil
import socket
import stat
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

import pytest
from support.commands.edge_command import edge
from support.fleets.real_fleet import agent, config_of, running, token_of
from support.servers.brokers import HOST, logins_in, url_in
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.transport.mqtt.broker import (
    AGGREGATOR_URL,
    GUEST_URL,
    MQTT_311,
    BrokerUrl,
    connect_packet,
    open_broker,
)
from bitfleet.aggregator.transport.mqtt.logins import Login, Logins
from bitfleet.edge.connection.membership import load_membership, save_membership
from bitfleet.protocol.wire.topics import Topics

TOPICS = Topics("test")
BROKERS = ["embedded", pytest.param("mosquitto", marks=needs_mosquitto)]
SENT_BY_A = (TOPICS.chunk("0", "a", "t", 0), TOPICS.manifest("0", "a", "t"), TOPICS.device("a", "birth"))
OFFER_TO_A = TOPICS.device("a", "offer")
LAST = TOPICS.server_state
"""Every device may read this topic. A message on it arrives after all that were sent before it."""


@dataclass(frozen=True)
class Broker:
    """A running broker. `url` has the aggregator's login."""

    url: BrokerUrl
    logins: Logins

    def device(self, name: str, client_id: str = "", **options) -> MqttClient:
        return MqttClient(self.url.for_user(self.logins.admit(name, b"key")), client_id or name, **options)


def accepts(url: BrokerUrl, login: Login | None, client_id: str = "probe") -> bool:
    with socket.create_connection((url.host, url.port), 60) as stream:
        stream.sendall(connect_packet(MQTT_311, client_id, login))
        return stream.recv(4, socket.MSG_WAITALL)[3] == 0


def topics_of(client: MqttClient) -> list[str]:
    return [message.topic for message in client.received]


@pytest.fixture(params=BROKERS)
def broker(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Broker]:
    logins = logins_in(tmp_path)
    port = ports.quiet_port(HOST)
    with open_broker(request.param, host=HOST, port=port, folder=tmp_path, report=print, guard=logins) as url:
        yield Broker(url, logins)


@pytest.mark.processes
def test_a_device_reads_nothing_that_another_sends_or_gets(broker: Broker) -> None:
    with MqttClient(broker.url, "aggregator") as aggregator, broker.device("a") as a:
        aggregator.subscribe("#")
        a.publish(TOPICS.device("a", "state"), b"retained", retain=True)
        with broker.device("b") as b:
            b.subscribe("#", *SENT_BY_A, OFFER_TO_A, TOPICS.device("a", "state"))
            for topic in SENT_BY_A:
                a.publish(topic, b"features")
            eventually(lambda: all(map(aggregator.on, SENT_BY_A)), "the upload")
            aggregator.publish(OFFER_TO_A, b"task")
            aggregator.publish(LAST, b"last")
            eventually(lambda: b.on(LAST), "the last message")
            assert topics_of(b) == [LAST]


@pytest.mark.processes
def test_a_device_publishes_only_on_its_own_topics(broker: Broker) -> None:
    own = TOPICS.device("b", "state")
    with MqttClient(broker.url, "aggregator") as aggregator:
        aggregator.subscribe("#")
        with broker.device("c", will=(SENT_BY_A[0], b"forged")) as c:
            c.crash()
        with broker.device("b", will=(own, b"offline")) as b:
            for topic in (*SENT_BY_A, OFFER_TO_A, LAST, "homeassistant/device/b/config"):
                b.publish(topic, b"forged", retain=True)
            b.crash()
        eventually(lambda: aggregator.on(own), "the will")
        assert topics_of(aggregator) == [own]
    with MqttClient(broker.url, "late") as late:
        late.subscribe("#")
        late.publish(LAST, b"last")
        eventually(lambda: late.on(LAST), "the last message")
        assert topics_of(late) == [own, LAST]


@pytest.mark.processes
def test_another_devices_client_id_does_not_give_its_queued_messages(broker: Broker) -> None:
    with broker.device("a", clean=False) as a:
        a.subscribe(OFFER_TO_A)
    with MqttClient(broker.url, "aggregator") as aggregator:
        aggregator.publish(OFFER_TO_A, b"task")
        with broker.device("b", client_id="a", clean=False) as b:
            b.subscribe(LAST)
            aggregator.publish(LAST, b"last")
            eventually(lambda: b.on(LAST), "the last message")
            assert topics_of(b) == [LAST]


@pytest.mark.processes
def test_a_wrong_login_is_rejected_and_leaves_the_session_that_it_names(broker: Broker) -> None:
    with broker.device("a", clean=False) as a, MqttClient(broker.url, "aggregator") as aggregator:
        a.subscribe(OFFER_TO_A)
        password_of_b = broker.logins.admit("b", b"key").password
        for login in (None, Login("a", ""), Login("a", password_of_b), Login("aggregator", password_of_b)):
            assert not accepts(broker.url, login, client_id="a")
        aggregator.publish(OFFER_TO_A, b"task")
        eventually(lambda: a.on(OFFER_TO_A), "the offer")


@pytest.mark.processes
def test_a_guest_uses_all_topics_except_those_of_devices(broker: Broker, tmp_path: Path) -> None:
    sensors, camera = f"{TOPICS.root}/ha/a", "frigate/door/snapshot"
    guest_url = BrokerUrl.parse((tmp_path / GUEST_URL).read_text().strip())
    with MqttClient(guest_url, "home") as home, MqttClient(broker.url, "aggregator") as aggregator:
        home.subscribe("#")
        aggregator.subscribe("#")
        with broker.device("a") as a:
            for topic in SENT_BY_A:
                a.publish(topic, b"features")
        home.publish(OFFER_TO_A, b"forged")
        home.publish(camera, b"picture")
        eventually(lambda: aggregator.on(camera), "the picture")
        assert not aggregator.on(OFFER_TO_A)
        for topic in (OFFER_TO_A, TOPICS.model("W8A8", bytes(32), 0), sensors):
            aggregator.publish(topic, b"data")
        eventually(lambda: home.on(sensors), "the sensors")
        assert topics_of(home) == [camera, sensors]


@pytest.mark.processes
def test_a_revoked_login_is_disconnected_and_does_not_fit_the_names_next_holder(broker: Broker) -> None:
    old = broker.logins.admit("a", b"key")
    with broker.device("a", client_id="any") as a:
        broker.logins.revoke("a")
        eventually(lambda: not a.client.is_connected(), "the end of the connection")
    new = broker.logins.admit("a", b"another key")
    assert accepts(broker.url, new)
    assert not accepts(broker.url, old)


def test_a_login_that_could_not_be_written_is_written_at_the_next_request(tmp_path: Path) -> None:
    logins = logins_in(tmp_path)
    logins.file.unlink()
    logins.file.mkdir()
    with pytest.raises(IsADirectoryError):
        logins.admit("a", b"key")
    logins.file.rmdir()
    login = logins.admit("a", b"key")
    assert logins.file.read_text() == logins.aggregator.line + logins.guest.line + login.line


@pytest.mark.processes
@pytest.mark.parametrize("kind", BROKERS)
def test_members_keep_their_logins_when_the_brokers_folder_is_lost(tmp_path: Path, kind: str) -> None:
    """A backup leaves that folder out."""
    config = config_of(tmp_path, broker=kind, tls="auto")
    logins = {}
    with running(config) as (service, http):
        for name in ("stays", "revoked"):
            joining = "--aggregator", service.endpoint.http, f"--token={token_of(http)}"
            edge("join", "--state", tmp_path / name, "--device", name, *joining)
            url = BrokerUrl.parse(load_membership(tmp_path / name).broker)
            logins[name] = Login(url.username, url.password)
        http.post("/api/v1/devices/revoked/revoke").raise_for_status()
        assert [accepts(url, login) for login in logins.values()] == [True, False]
        assert http.get("/api/v1/status").json()["broker"] == service.endpoint.broker == str(url)
    shutil.rmtree(config.state_dir / "broker")
    with running(config):
        assert [accepts(url_in(config.state_dir), login) for login in logins.values()] == [True, False]
    for file in (AGGREGATOR_URL, GUEST_URL):
        assert stat.S_IMODE((config.state_dir / "broker" / file).stat().st_mode) == 0o600


@pytest.mark.processes
@pytest.mark.parametrize("kind", BROKERS)
def test_a_device_that_joined_an_open_broker_fetches_its_login_and_learns_of_its_revocation(
    tmp_path: Path, kind: str
) -> None:
    device = tmp_path / "device"
    with running(config_of(tmp_path, broker=kind, tls="auto")) as (service, http):
        edge(
            "join",
            "--state",
            device,
            "--device",
            "pi",
            "--aggregator",
            service.endpoint.http,
            f"--token={token_of(http)}",
        )
        member = load_membership(device)
        save_membership(device, replace(member, broker=service.endpoint.broker))
        with agent(device, "--meter", "none") as process:
            eventually(lambda: http.get("/api/v1/devices/pi").json()["status"] != "offline", "the device")
            assert load_membership(device) == member
            http.post("/api/v1/devices/pi/revoke").raise_for_status()
            process.wait(60)
    log = (device / "agent.log").read_text()
    assert "was revoked" in log
    assert BrokerUrl.parse(member.broker).password not in log
