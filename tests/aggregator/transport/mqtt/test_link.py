"""The aggregator's connection, over both brokers and against brokers that misbehave."""

import os
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from queue import Empty, Queue
from typing import Any

import msgpack
import pytest
from support.servers.brokers import logins_in, own_broker
from support.servers.mqtt_client import MqttClient, eventually
from support.servers.programs import needs, needs_mosquitto

from bitfleet.aggregator import ports
from bitfleet.aggregator.storage.tables import Outgoing
from bitfleet.aggregator.transport.mqtt import broker, connection
from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.aggregator.transport.mqtt.connection import UNREAD, Connection, Link, PacketTooLarge, Received, Sent
from bitfleet.protocol.wire.envelope import Envelope, open_envelope
from bitfleet.protocol.wire.messages import NUMBERS, TELEMETRY_S, Message, Need, RoundState, ServerState
from bitfleet.protocol.wire.schema import to_map
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import Topics

HOST = "127.0.0.1"
KEY = SigningKey(bytes(range(32)))
TOPICS = Topics("test")
RX = TOPICS.receipt("pi", "t")


def make(url: BrokerUrl, inbox: Queue[Any], boot: int = 7) -> Link:
    return Link(url=url, topics=TOPICS, shard="0", key=KEY, boot=boot, inbox=inbox, clock=time.time)


def row(number: int, topic: str, message: Message, **fields: Any) -> Outgoing:
    standard: dict[str, Any] = {"retain": False, "expires_at": None}
    body = msgpack.packb(to_map(message))
    return Outgoing(id=number, topic=topic, message_type=NUMBERS[type(message)], body=body, **standard | fields)


def opened(topic: str, data: bytes) -> Envelope:
    return open_envelope(data, topic=topic, key_of=lambda sender: KEY.public if sender == "aggregator" else None)


def next_of(inbox: Queue[Any], kind: type[Any], within_s: float = 60.0) -> Any:
    """The next event of a kind; others before it are dropped."""
    give_up_at = time.monotonic() + within_s
    while True:
        try:
            event = inbox.get(timeout=max(0.0, give_up_at - time.monotonic()))
        except Empty:
            raise AssertionError(f"no {kind.__name__} within {within_s:g} s") from None
        if isinstance(event, kind):
            return event


class LinkContract:
    """What the coordinator relies on, over any broker."""

    kind = ""

    @pytest.fixture
    def url(self, tmp_path: Path) -> Iterator[BrokerUrl]:
        port = ports.free_port(HOST)
        with own_broker(self.kind, tmp_path, port) as url:
            yield url

    @pytest.fixture
    def inbox(self) -> Queue[Any]:
        return Queue()

    @pytest.fixture
    def link(self, url: BrokerUrl, inbox: Queue[Any]) -> Iterator[Link]:
        """Connect, and wait until "online" is retained. An earlier subscriber might receive it twice."""
        link = make(url, inbox)
        with MqttClient(url, "witness") as witness:
            witness.subscribe(TOPICS.server_state)
            link.start()
            assert link.wait(60)
            eventually(lambda: witness.on(TOPICS.server_state), "online")
        yield link
        link.stop()

    def test_it_publishes_online_on_connect_and_offline_on_exit(self, url: BrokerUrl, inbox: Queue[Any]) -> None:
        with MqttClient(url, "pi") as pi:
            pi.subscribe(TOPICS.server_state)
            link = make(url, inbox)
            link.start()
            eventually(lambda: len(pi.on(TOPICS.server_state)) == 1, "online")
            link.stop()
            eventually(lambda: len(pi.on(TOPICS.server_state)) == 2, "offline")
            said = [opened(TOPICS.server_state, data) for data in pi.on(TOPICS.server_state)]
        assert [envelope.message for envelope in said] == [ServerState(True, "test"), ServerState(False, "test")]
        assert said[0].stamp < said[1].stamp
        assert said[0].stamp.boot == 7

    def test_it_says_once_how_often_to_send_telemetry(self, url: BrokerUrl, link: Link) -> None:
        with MqttClient(url, "pi") as pi:
            pi.subscribe(TOPICS.server_state)
            eventually(lambda: link.connected and pi.on(TOPICS.server_state), "the retained state")
            for telemetry_s in (TELEMETRY_S, 120.0, 120.0, TELEMETRY_S):
                link.set_telemetry_interval(telemetry_s)
            eventually(lambda: len(pi.on(TOPICS.server_state)) == 3, "two changes")
            said = [opened(TOPICS.server_state, data).message for data in pi.on(TOPICS.server_state)]
        assert [state.telemetry_s for state in said] == [0.0, 120.0, TELEMETRY_S]

    def test_its_will_is_published_when_the_connection_is_lost(self, url: BrokerUrl, link: Link) -> None:
        with MqttClient(url, "pi") as pi:
            pi.subscribe(TOPICS.server_state)
            eventually(lambda: pi.on(TOPICS.server_state), "the retained state")
            stream = link._client.socket()  # type: ignore[union-attr]
            assert isinstance(stream, socket.socket)
            stream.shutdown(socket.SHUT_RDWR)
            eventually(lambda: len(pi.on(TOPICS.server_state)) >= 3, "will and return")
            said = [opened(TOPICS.server_state, data).message for data in pi.on(TOPICS.server_state)]
        assert said[-2:] == [ServerState(False, "test"), ServerState(True, "test")]

    def test_small_messages_do_not_wait_for_each_other(self, link: Link) -> None:
        eventually(lambda: link.connected, "the link")
        stream = link._client.socket()  # type: ignore[union-attr]
        assert isinstance(stream, socket.socket)
        assert stream.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)

    def test_a_will_that_arrives_after_a_reconnect_is_overridden(self, url: BrokerUrl, link: Link) -> None:
        late = link._seal(TOPICS.server_state, ServerState(False, "test"))
        with MqttClient(url, "pi") as pi:
            pi.subscribe(TOPICS.server_state)
            eventually(lambda: pi.on(TOPICS.server_state), "the retained state")
            pi.publish(TOPICS.server_state, late, retain=True)
            eventually(lambda: len(pi.on(TOPICS.server_state)) == 3, "will and contradiction")
            said = [opened(TOPICS.server_state, data).message for data in pi.on(TOPICS.server_state)]
        assert said == [ServerState(online, "test") for online in (True, False, True)]

    @pytest.mark.usefixtures("link")
    def test_only_messages_from_devices_are_received(self, url: BrokerUrl, inbox: Queue[Any]) -> None:
        with MqttClient(url, "pi") as pi:
            pi.publish(TOPICS.device("pi", "offer"), b"not for the aggregator")
            pi.publish(TOPICS.manifest("1", "pi", "t"), b"another shard")
            pi.publish(TOPICS.device("pi", "tele"), b"telemetry", qos=0)
            pi.publish(TOPICS.chunk("0", "pi", "t", 3), b"x" * 65536)
            events = [next_of(inbox, Received) for _ in range(2)]
        assert [(event.topic, len(event.data)) for event in events] == [
            (TOPICS.device("pi", "tele"), 9),
            (TOPICS.chunk("0", "pi", "t", 3), 65536),
        ]

    def test_a_row_is_sealed_sent_and_settled_once_the_broker_has_it(
        self, url: BrokerUrl, link: Link, inbox: Queue[Any]
    ) -> None:
        with MqttClient(url, "pi") as pi:
            pi.subscribe(RX)
            rows = [row(number, RX, Need("t", bytes([number]))) for number in (1, 2, 3)]
            for outgoing in rows:
                link.publish(outgoing)
            settled = set()
            while len(settled) < 3:
                settled.add(link.settle(next_of(inbox, Sent)))
                settled.discard(None)
            assert settled == {1, 2, 3}
            eventually(lambda: len(pi.on(RX)) == 3, "three messages")
            said = [opened(RX, data) for data in pi.on(RX)]
        assert [envelope.message for envelope in said] == [Need("t", bytes([number])) for number in (1, 2, 3)]
        assert said[0].stamp < said[1].stamp < said[2].stamp

    def test_a_retained_row_reaches_later_subscribers(self, url: BrokerUrl, link: Link, inbox: Queue[Any]) -> None:
        link.publish(row(1, TOPICS.round_state(), RoundState(3, "collecting", 2), retain=True))
        while link.settle(next_of(inbox, Sent)) != 1:
            pass
        with MqttClient(url, "pi") as pi:
            pi.subscribe(TOPICS.round_state())
            data = eventually(lambda: pi.on(TOPICS.round_state()), "the retained round")[0]
        assert opened(TOPICS.round_state(), data).message == RoundState(3, "collecting", 2)

    @pytest.mark.linux
    def test_it_comes_back_and_listens_again_after_the_broker_was_killed(
        self, url: BrokerUrl, link: Link, inbox: Queue[Any]
    ) -> None:
        assert next_of(inbox, Connection).up
        os.kill(int(ports.holder(url.port).partition("process ")[2].rstrip(")")), signal.SIGKILL)
        assert not next_of(inbox, Connection).up
        assert next_of(inbox, Connection).up
        with MqttClient(url, "pi") as pi:
            pi.subscribe(RX)
            pi.publish(TOPICS.device("pi", "birth"), b"again")
            assert next_of(inbox, Received).data == b"again"
            link.publish(row(1, RX, Need("t", b"")))
            eventually(lambda: pi.on(RX), "a message after the restart")

    def test_a_coordinator_busy_beyond_the_keep_alive_loses_neither_messages_nor_the_connection(
        self, url: BrokerUrl, inbox: Queue[Any], monkeypatch: pytest.MonkeyPatch
    ) -> None:
        """The broker closes a connection that is silent for one and a half times its keep-alive."""
        monkeypatch.setattr(connection, "KEEP_ALIVE_S", 1)
        link = make(url, inbox)
        link.start()
        assert link.wait(60)
        count, busy_until_s = UNREAD + 40, time.monotonic() + 2.5
        topics = [TOPICS.chunk("0", "pi", "t", number) for number in range(count)]
        with MqttClient(url, "pi") as pi:
            for topic in topics:
                pi.client.publish(topic, b"x", 1)
            eventually(lambda: inbox.qsize() >= UNREAD, "a full inbox")
            time.sleep(max(0.0, busy_until_s - time.monotonic()))
            events = [event for event in inbox.queue if isinstance(event, Connection)]
            assert [event.up for event in events] == [True]
            if "MQTT 5" in events[0].detail:
                assert inbox.qsize() <= UNREAD + 5  # allow for events that are not messages
            for topic in topics:
                event = next_of(inbox, Received)
                assert event.topic == topic
                event.acknowledge()
        assert link.connected
        link.stop()

    def test_it_stops_while_messages_wait_unread(self, url: BrokerUrl, inbox: Queue[Any]) -> None:
        link = make(url, inbox)
        link.start()
        assert link.wait(60)
        with MqttClient(url, "pi") as pi:
            for number in range(UNREAD + 10):
                pi.client.publish(TOPICS.chunk("0", "pi", "t", number), b"x", 1)
            eventually(lambda: inbox.qsize() >= UNREAD, "a full inbox")
            started_at = time.monotonic()
            link.stop()
            assert time.monotonic() - started_at < 10


@pytest.mark.processes
@needs_mosquitto
class TestOverMosquitto(LinkContract):
    kind = "mosquitto"

    @pytest.mark.usefixtures("link")
    def test_it_speaks_mqtt_5(self, inbox: Queue[Any]) -> None:
        assert "MQTT 5" in next_of(inbox, Connection).detail

    def test_a_packet_above_the_limit_of_the_broker_is_never_sent(self, link: Link) -> None:
        link._packet_bytes = 100
        with pytest.raises(PacketTooLarge, match=r"packet of \d+ bytes .*at most 100"):
            link.publish(row(1, RX, Need("t", bytes(50))))

    def test_it_learns_the_limit_from_the_broker(self, link: Link) -> None:
        assert link._packet_bytes == broker.PACKET_BYTES

    def test_unacknowledged_messages_stay_within_the_brokers_limit_after_a_reconnect(
        self, tmp_path: Path, inbox: Queue[Any]
    ) -> None:
        """Otherwise brokers close the connection (MQTT 5, 3.3.4)."""
        port, settings = ports.free_port(HOST), tmp_path / "mosquitto.conf"
        settings.write_text(f"listener {port} {HOST}\nallow_anonymous true\nmax_inflight_messages 3\n")
        with subprocess.Popen([needs("mosquitto"), "-c", settings], stderr=subprocess.DEVNULL) as program:
            link = make(BrokerUrl(HOST, port), inbox)
            link.start()
            for _ in range(2):
                while not next_of(inbox, Connection).up:
                    pass
                client = link._client
                assert client is not None
                assert client.max_inflight_messages == 3
                for number in range(20):
                    link.publish(row(number, RX, Need("t", b"")))
                assert {link.settle(next_of(inbox, Sent)) for _ in range(21)} == {None, *range(20)}
                stream = client.socket()
                assert isinstance(stream, socket.socket)
                stream.shutdown(socket.SHUT_RDWR)
            link.stop()
            program.terminate()

    def test_an_old_row_expires_at_the_broker(self, url: BrokerUrl, link: Link, inbox: Queue[Any]) -> None:
        with MqttClient(url, "pi", clean=False) as pi:
            pi.subscribe(RX)
        link.publish(row(1, RX, Need("t", b"short"), expires_at=time.time() - 5))
        link.publish(row(2, RX, Need("t", b"long"), expires_at=time.time() + 1e12))
        while link.settle(next_of(inbox, Sent)) != 2:
            pass
        time.sleep(2.5)
        with MqttClient(url, "pi", clean=False) as pi:
            eventually(lambda: pi.on(RX), "the message that did not expire")
            time.sleep(0.2)
            assert [opened(RX, data).message for data in pi.on(RX)] == [Need("t", b"long")]


@pytest.mark.processes
class TestOverTheEmbeddedBroker(LinkContract):
    kind = "embedded"

    @pytest.mark.usefixtures("link")
    def test_it_falls_back_to_mqtt_311(self, inbox: Queue[Any]) -> None:
        assert "MQTT 3.1.1" in next_of(inbox, Connection).detail


@pytest.mark.processes
def test_an_absent_broker_is_reported_once_and_waited_for(tmp_path: Path) -> None:
    port = ports.free_port(HOST)
    inbox: Queue[Any] = Queue()
    link = make(BrokerUrl(HOST, port).for_user(logins_in(tmp_path).aggregator), inbox)
    link.start()
    assert next_of(inbox, Connection) == Connection(False, f"broker {HOST}:{port}: Connection refused")
    assert not link.connected
    link.publish(row(1, RX, Need("t", b"")))  # stays in the outbox
    with own_broker("embedded", tmp_path, port):
        assert next_of(inbox, Connection).up
        link.stop()
    assert not any(isinstance(event, Connection) for event in inbox.queue)


def test_a_broker_that_rejects_the_name_or_password_is_reported() -> None:
    connack = b"\x20\x03\x00\x87\x00"  # MQTT 5: not authorized
    inbox: Queue[Any] = Queue()
    stopped = threading.Event()
    with socket.create_server((HOST, 0)) as server:

        def refuse() -> None:
            while not stopped.is_set():
                stream, _ = server.accept()
                with stream:
                    stream.recv(4096)
                    stream.sendall(connack)

        thread = threading.Thread(target=refuse)
        thread.start()
        url = BrokerUrl(HOST, server.getsockname()[1], username="fleet", password="wrong")
        link = make(url, inbox)
        link.start()
        event = next_of(inbox, Connection)
        stopped.set()
        link.stop()
        socket.create_connection(server.getsockname()).close()
        thread.join()
    assert not event.up
    assert "refused the connection: Not authorized" in event.detail
    assert "wrong" not in event.detail
