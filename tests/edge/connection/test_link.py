"""The link, against real brokers: Mosquitto (MQTT 5) and the embedded one (3.1.1 only)."""

import logging
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from queue import Empty, SimpleQueue

import pytest
from support.commands.edge_support import DEVICE, HOST, TOPICS, LowJitter, broker
from support.servers.brokers import logins_in, own_broker
from support.servers.mqtt_client import WAIT_S, MqttClient, eventually
from support.servers.programs import needs, needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.edge.connection.link import LONG_PAUSE_S, Link
from bitfleet.edge.connection.mqtt import (
    V5,
    V311,
    Address,
    AggregatorAbsent,
    Connection,
    PacketTooLarge,
    Unreachable,
    VersionRefused,
)
from bitfleet.edge.storage.journal import Journal
from bitfleet.protocol.wire.envelope import AGGREGATOR, Stamp, open_envelope, seal
from bitfleet.protocol.wire.messages import Birth, Message, Need, RoundState, ServerState, State, Status, Telemetry
from bitfleet.protocol.wire.signing import SigningKey

DEVICE_KEY, SERVER_KEY = SigningKey.generate(), SigningKey.generate()
STATE = TOPICS.device(DEVICE, "state")


def birth(session: int) -> Birth:
    return Birth(session, "0", "test", 1, 0, False, (), (), (), 0, 0.0, 0, b"", (), 1024)


@dataclass
class Line:
    """A link, and the messages that it receives."""

    journal: Journal
    url: BrokerUrl
    ups: SimpleQueue[float] = field(default_factory=SimpleQueue)
    heard: SimpleQueue[Message] = field(default_factory=SimpleQueue)
    is_copied: Callable[[], bool] = lambda: False
    describe: Callable[[int], Birth] = birth

    def open(self) -> Link:
        return Link(
            Address.parse(self.url.with_password()),
            DEVICE,
            TOPICS,
            DEVICE_KEY,
            SERVER_KEY.public,
            self.journal,
            birth=self.describe,
            status=lambda: Status.ONLINE,
            on_up=lambda: self.ups.put(time.monotonic()),
            on_message=self.heard.put,
            rng=LowJitter(),
            is_copied=self.is_copied,
        )


def message_in(data: bytes, topic: str) -> Message:
    return open_envelope(data, topic=topic, key_of=lambda _: DEVICE_KEY.public).message


def states(peer: MqttClient) -> list[tuple[Status, int]]:
    found = [message_in(data, STATE) for data in peer.on(STATE)]
    return [(state.status, state.session) for state in found if isinstance(state, State)]


def sealed(message: Message, topic: str, sequence: int, *, boot: int = 1, key: SigningKey = SERVER_KEY) -> bytes:
    return seal(message, topic=topic, sender=AGGREGATOR, stamp=Stamp(boot, sequence), time_ms=0, key=key)


class LinkContract:
    """What the agent relies on with every broker."""

    kind = ""
    version = ""

    @pytest.fixture
    def url(self, tmp_path: Path) -> Iterator[BrokerUrl]:
        with broker(self.kind, tmp_path / "broker") as url:
            yield url

    @pytest.fixture
    def line(self, url: BrokerUrl, tmp_path: Path) -> Line:
        return Line(Journal.open(tmp_path / "journal")[0], url)

    def test_it_finds_the_version_and_introduces_itself(self, line: Line) -> None:
        with MqttClient(line.url, "peer") as peer:
            peer.subscribe(f"{TOPICS.root}/d/#")
            with line.open() as link:
                line.ups.get(timeout=60)
                assert link.version == self.version
                eventually(lambda: len(peer.received) >= 2, "birth and state")
                births = peer.on(TOPICS.device(DEVICE, "birth"))
                assert message_in(births[0], TOPICS.device(DEVICE, "birth")) == birth(line.journal.record.session)
                assert states(peer) == [(Status.ONLINE, line.journal.record.session)]
            session = line.journal.record.session
            eventually(lambda: states(peer)[-1] == (Status.OFFLINE, session), "the goodbye")

    def test_a_change_during_the_first_birth_is_sent_after_it(self, line: Line) -> None:
        topic = TOPICS.device(DEVICE, "birth")
        is_describing = threading.Event()
        is_announced = threading.Event()

        def describe(session: int) -> Birth:
            if is_describing.is_set():
                return replace(birth(session), camera="new")
            is_describing.set()
            is_announced.wait(0.5)  # the other birth would overtake this one, if it could
            return birth(session)

        line.describe = describe
        with MqttClient(line.url, "peer") as peer:
            peer.subscribe(topic)
            with line.open() as link:
                assert is_describing.wait(60)
                link.announce()
                is_announced.set()
                eventually(lambda: len(peer.on(topic)) == 2, "both births")
        assert [message_in(data, topic).camera for data in peer.on(topic)] == ["", "new"]

    def test_state_and_birth_are_retained(self, line: Line) -> None:
        with line.open():
            line.ups.get(timeout=60)
        with MqttClient(line.url, "late") as late:
            late.subscribe(f"{TOPICS.root}/d/#")
            eventually(lambda: len(late.received) == 2, "what was retained")
            assert states(late) == [(Status.OFFLINE, line.journal.record.session)]

    def test_a_second_connect_has_a_higher_session(self, line: Line) -> None:
        sessions = []
        for _ in range(2):
            with line.open():
                line.ups.get(timeout=60)
                sessions.append(line.journal.record.session)
        assert sessions[1] > sessions[0]

    def test_verified_messages_arrive_and_others_are_dropped(
        self, line: Line, caplog: pytest.LogCaptureFixture
    ) -> None:
        caplog.set_level("DEBUG", "bitfleet.edge.connection.link")
        topic, other = TOPICS.receipt(DEVICE, "t"), TOPICS.receipt(DEVICE, "u")
        need = Need("t", b"\1")
        with MqttClient(line.url, AGGREGATOR) as peer, line.open():
            line.ups.get(timeout=60)
            first = sealed(need, topic, 5)
            bad = [
                b"",
                b"noise" * 30,
                first[:-1],
                sealed(need, other, 6),  # moved to another topic
                sealed(need, topic, 7, key=DEVICE_KEY),  # forged
                seal(need, topic=topic, sender="pi-2", stamp=Stamp(1, 8), time_ms=0, key=SERVER_KEY),
            ]
            for data in [*bad, first, first, sealed(need, topic, 4), sealed(Need("t", b"\3"), topic, 9)]:
                peer.publish(topic, data)
            assert line.heard.get(timeout=60) == need
            assert line.heard.get(timeout=60) == Need("t", b"\3")
            assert line.heard.empty()
        refused = [record for record in caplog.records if "rejected" in record.getMessage()]
        assert [record.levelname for record in refused] == ["WARNING"] * len(bad) + ["DEBUG"] * 2  # two replays

    def test_the_replay_guard_survives_a_restart(self, line: Line, tmp_path: Path) -> None:
        topic = TOPICS.receipt(DEVICE, "t")
        data = sealed(Need("t", b"\1"), topic, 5)
        with MqttClient(line.url, AGGREGATOR) as peer:
            with line.open():
                line.ups.get(timeout=60)
                peer.publish(topic, data)
                line.heard.get(timeout=60)
            line.journal, _ = Journal.open(tmp_path / "journal")
            with line.open():
                line.ups.get(timeout=60)
                peer.publish(topic, data)
                peer.publish(topic, sealed(Need("t", b"\2"), topic, 6))
                assert line.heard.get(timeout=60) == Need("t", b"\2")

    def test_messages_wait_at_the_broker_while_the_device_is_away(self, line: Line) -> None:
        topic = TOPICS.receipt(DEVICE, "t")
        with line.open():
            line.ups.get(timeout=60)
        with MqttClient(line.url, AGGREGATOR) as peer:
            peer.publish(topic, sealed(Need("t", b"\1"), topic, 1))
        with line.open():
            assert line.heard.get(timeout=60) == Need("t", b"\1")

    def test_a_stale_will_of_the_aggregator_is_ignored(self, line: Line) -> None:
        topic = TOPICS.server_state
        with MqttClient(line.url, AGGREGATOR) as peer, line.open():
            line.ups.get(timeout=60)
            peer.publish(topic, sealed(ServerState(True, "test"), topic, 1, boot=2))
            peer.publish(topic, sealed(ServerState(False, "test"), topic, 0, boot=1))
            peer.publish(topic, sealed(ServerState(False, "test"), topic, 0, boot=2))
            assert line.heard.get(timeout=60) == ServerState(True, "test")
            assert line.heard.get(timeout=60) == ServerState(False, "test")
            assert line.heard.empty()

    def test_another_aggregator_is_noticed_and_reported_once(
        self, line: Line, caplog: pytest.LogCaptureFixture
    ) -> None:
        topic, other = TOPICS.server_state, SigningKey(bytes(range(1, 33)))
        with MqttClient(line.url, AGGREGATOR) as peer, line.open() as link:
            line.ups.get(timeout=60)
            assert link.trouble == ""
            for sequence in range(3):
                peer.publish(topic, sealed(ServerState(True, "test"), topic, sequence, key=other))
                peer.publish(
                    TOPICS.round_state(), sealed(RoundState(1, "planned", 0), TOPICS.round_state(), 9, key=other)
                )
            eventually(lambda: "set up again" in link.trouble, "the forged state")
            peer.publish(topic, sealed(ServerState(True, "test"), topic, 5))
            assert line.heard.get(timeout=60) == ServerState(True, "test")
            assert link.trouble == ""
        assert "forged" not in caplog.text

    def test_chunks_and_messages_are_acknowledged(self, line: Line) -> None:
        topic = TOPICS.chunk("s0", DEVICE, "t", 0)
        chunk = bytes(range(256)) * 200
        with MqttClient(line.url, AGGREGATOR) as peer, line.open() as link:
            peer.subscribe(f"{TOPICS.root}/#")
            line.ups.get(timeout=60)
            for _ in range(40):
                link.confirm(link.send(topic, chunk))
            link.report(Telemetry("idle", "", 0.0, 0, 0, 0, 0.0))
            eventually(lambda: len(peer.on(topic)) == 40, "40 chunks")
            assert peer.on(topic)[-1] == chunk
            assert link.sent_bytes >= 40 * len(chunk)

    def test_small_messages_do_not_wait_for_each_other(self, line: Line) -> None:
        with line.open() as link:
            line.ups.get(timeout=WAIT_S)
            assert link._connection is not None
            stream = link._connection._client.socket()
            assert isinstance(stream, socket.socket)
            assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    def test_it_reconnects_after_a_broker_outage(self, tmp_path: Path) -> None:
        port = ports.free_port(HOST)
        url = BrokerUrl(HOST, port).for_user(logins_in(tmp_path / "again").aggregator)
        line = Line(Journal.open(tmp_path / "journal")[0], url)
        with line.open() as link:
            with pytest.raises(Empty):
                line.ups.get(timeout=0.3)
            with pytest.raises(Unreachable, match="not connected"):
                link.send("x", b"")
            for _ in range(2):
                with own_broker(self.kind, tmp_path / "again", port):
                    line.ups.get(timeout=60)
                eventually(lambda: not link.connected, "the loss to be noticed")


@pytest.mark.processes
@needs_mosquitto
class TestWithMosquitto(LinkContract):
    kind, version = "mosquitto", "5"

    def test_an_unreachable_broker_is_noticed(self, line: Line) -> None:
        with line.open() as link:
            line.ups.get(timeout=60)
            with pytest.raises(AggregatorAbsent, match="no subscriber"):
                link.confirm(link.send(TOPICS.receipt("nobody", "t"), Need("t", b"")))

    def test_of_two_devices_with_one_name_and_key_one_continues_and_both_say_so(
        self, line: Line, tmp_path: Path
    ) -> None:
        line.is_copied = lambda: True
        copy = Line(Journal.open(tmp_path / "copy")[0], line.url, is_copied=lambda: True)
        with line.open() as one, copy.open() as other:
            eventually(lambda: one.trouble and other.trouble, "both to notice", 60)
            assert f"another device uses the name and key of {DEVICE}" in one.trouble
            eventually(lambda: LONG_PAUSE_S in {link._duplicate.pause_s for link in (one, other)}, "one to leave", 60)
            stays, leaves = (line, copy) if other._duplicate.pause_s == LONG_PAUSE_S else (copy, line)
            assert stays.journal.record.boot > leaves.journal.record.boot, "or the aggregator would refuse it"

    def test_the_will_of_a_killed_connection_names_its_session(self, line: Line) -> None:
        with MqttClient(line.url, "peer") as peer:
            peer.subscribe(STATE)
            with line.open() as link:
                line.ups.get(timeout=60)
                session = line.journal.record.session
                assert link._connection is not None
                stream = link._connection._client.socket()
                assert isinstance(stream, socket.socket)
                stream.shutdown(socket.SHUT_RDWR)
                line.ups.get(timeout=60)
                eventually(lambda: (Status.OFFLINE, session) in states(peer), "the will")
                eventually(lambda: states(peer)[-1][0] is Status.ONLINE, "the new session")
                assert states(peer)[-1][1] > session


@pytest.mark.processes
@needs_mosquitto
class TestWithAStrictBroker:
    """Mosquitto with small packets and few messages in flight."""

    @pytest.fixture
    def url(self, tmp_path: Path) -> Iterator[BrokerUrl]:
        port = ports.free_port(HOST)
        settings = tmp_path / "mosquitto.conf"
        settings.write_text(
            f"listener {port} {HOST}\nallow_anonymous true\nlog_type none\n"
            "max_packet_size 20000\nmax_inflight_messages 3\n"
        )
        program = subprocess.Popen([needs("mosquitto"), "-c", settings], stderr=subprocess.DEVNULL)
        eventually(lambda: not ports.is_free(HOST, port), "mosquitto")
        yield BrokerUrl.parse(f"mqtt://{HOST}:{port}")
        program.terminate()
        program.wait()

    def test_chunks_shrink_to_what_it_accepts(self, url: BrokerUrl, tmp_path: Path) -> None:
        line = Line(Journal.open(tmp_path / "journal")[0], url)
        topic = TOPICS.chunk("s0", DEVICE, "t", 0)
        with MqttClient(url, AGGREGATOR) as peer, line.open() as link:
            peer.subscribe(f"{TOPICS.root}/up/s0/#")
            line.ups.get(timeout=60)
            size = link.chunk_bytes(topic)
            assert 19_000 < size < 20_000
            tickets = [link.send(topic, bytes(size)) for _ in range(20)]
            for ticket in tickets:
                link.confirm(ticket)
            eventually(lambda: len(peer.on(topic)) == 20, "20 chunks")

    def test_an_oversized_packet_is_rejected_locally_and_the_link_stays_up(
        self, url: BrokerUrl, tmp_path: Path
    ) -> None:
        line = Line(Journal.open(tmp_path / "journal")[0], url)
        with line.open() as link:
            line.ups.get(timeout=60)
            with pytest.raises(PacketTooLarge, match="accepts 20000"):
                link.send("x", bytes(20_001))
            time.sleep(0.3)
            assert link.connected
            assert line.ups.empty()


@pytest.fixture
def rejecting_broker() -> Iterator[Address]:
    """A minimal broker that accepts every client and rejects every subscription (not authorized, 0x87)."""
    with socket.create_server((HOST, 0)) as listener:

        def serve() -> None:
            stream, _ = listener.accept()
            with stream:
                stream.recv(4096)
                stream.sendall(b"\x20\x03\x00\x00\x00")
                packet_id = stream.recv(4096)[2:4]
                stream.sendall(b"\x90\x04" + packet_id + b"\x00\x87")
                stream.recv(4096)

        thread = threading.Thread(target=serve)
        thread.start()
        yield Address(HOST, listener.getsockname()[1], tls=False)
        thread.join()


def test_a_subscription_that_the_broker_rejects_is_an_error(rejecting_broker: Address) -> None:
    connection = Connection(rejecting_broker, DEVICE, V5)
    connection.open()
    with pytest.raises(Unreachable, match="rejected the subscriptions to srv/state"):
        connection.subscribe(["srv/state"])
    connection.close()


@pytest.mark.processes
class TestWithTheEmbeddedBroker(LinkContract):
    kind, version = "embedded", "3.1.1"

    def test_mqtt_5_is_rejected_there(self, url: BrokerUrl) -> None:
        connection = Connection(Address.parse(url.with_password()), "x", V5)
        with pytest.raises(VersionRefused, match="does not speak MQTT 5"):
            connection.open()

    def test_an_unacknowledged_publish_is_an_error(self, url: BrokerUrl) -> None:
        connection = Connection(Address.parse(url.with_password()), "x", V311)
        connection.open()
        ticket = connection.send("t", b"")
        connection.confirm(ticket, 5)
        connection.close()
        with pytest.raises(Unreachable):
            connection.send("t", b"")


def test_a_broker_outage_is_logged_once(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    port = ports.free_port(HOST)
    line = Line(Journal.open(tmp_path / "journal")[0], BrokerUrl.parse(f"mqtt://{HOST}:{port}"))
    with caplog.at_level(logging.WARNING), line.open():
        time.sleep(0.5)
    assert len([record for record in caplog.records if "Connection refused" in record.getMessage()]) == 1


@pytest.mark.parametrize("url", ["", "http://x", "mqtt://", "x:1883"])
def test_a_broker_url_is_checked(url: str) -> None:
    with pytest.raises(ValueError, match="expected mqtt://"):
        Address.parse(url)


def test_broker_urls_have_their_standard_ports() -> None:
    assert Address.parse("mqtt://b") == Address("b", 1883, tls=False)
    assert Address.parse("mqtts://b") == Address("b", 8883, tls=True)
