"""The aggregator's MQTT client, which signs outgoing messages and queues incoming ones.

It uses a clean start, because stale queued messages do harm. Everything important is in the database or in a device's
outbox, and is sent again.

Each connection gets a new paho client, because paho accepts the broker's Receive Maximum only before connecting, and
exceeds it when resending after a reconnect.

paho calls `on_publish` while holding the lock that `publish` takes. Callbacks must therefore neither wait for the
coordinator nor take a lock that it holds while publishing. That is why the inbox is unbounded and only the coordinator
touches the table of rows in flight. paho's thread also sends the pings, so it must never block. Flow control works
through acknowledgements instead: a message is acknowledged once the coordinator has handled it, and the broker sends at
most `UNREAD` unacknowledged messages.
"""

import itertools
import logging
import math
import ssl
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial, wraps
from queue import Queue
from socket import IPPROTO_TCP, TCP_NODELAY
from typing import Any, Final

import paho.mqtt.client as mqtt
from paho.mqtt.enums import CallbackAPIVersion, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties
from paho.mqtt.reasoncodes import ReasonCode
from paho.mqtt.subscribeoptions import SubscribeOptions

from bitfleet.aggregator.storage.outbox import message_of
from bitfleet.aggregator.storage.tables import Outgoing
from bitfleet.aggregator.transport.mqtt.broker import MQTT_5, PACKET_BYTES, BrokerUrl, NoBroker, protocol_level
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.envelope import AGGREGATOR, Stamp, open_envelope, seal
from bitfleet.protocol.wire.messages import TELEMETRY_S, Message, ServerState
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.protocol.wire.topics import Topics

KEEP_ALIVE_S: Final = 30
PAUSE_S: Final = 1.0
LONGEST_PAUSE_S: Final = 30.0
"""The longest delay between attempts if the broker rejects the connection."""
HEADER_BYTES: Final = 16
"""An upper bound on the size of a PUBLISH packet, excluding topic and payload."""
MAX_EXPIRY_S: Final = (1 << 32) - 1
IN_FLIGHT: Final = 20
"""The limit on unacknowledged outgoing messages (Mosquitto's default).

The broker may lower it; paho queues the rest.
"""
GOODBYE_WITHIN_S: Final = 2.0
UNREAD: Final = 512
"""The limit on unhandled incoming messages (32 MB of chunks), beyond which an MQTT 5 broker waits."""
UNREAD_WITHOUT_LIMIT: Final = 8 * UNREAD
"""The limit for messages without flow control: telemetry, and everything over MQTT 3.1.1.

Excess messages are dropped unacknowledged, and devices resend their updates.
"""
AT_MOST_ONCE: Final = 0
AT_LEAST_ONCE: Final = 1

log = logging.getLogger("bitfleet.aggregator")


@dataclass(frozen=True, slots=True)
class Received:
    """A message that arrived at monotonic time `at_s`. Call `acknowledge` after handling it."""

    topic: str
    data: bytes
    at_s: float = field(default_factory=time.monotonic, compare=False)
    acknowledge: Callable[[], object] = field(default=lambda: None, compare=False, repr=False)
    retained: bool = field(default=False, compare=False)


@dataclass(frozen=True, slots=True)
class Sent:
    """The broker has acknowledged message `mid` of a client; `Link.settle` says which outbox row that was."""

    mid: int
    client: mqtt.Client = field(repr=False)


@dataclass(frozen=True, slots=True)
class Connection:
    """The connection came up or went down. `detail` is the log message."""

    up: bool
    detail: str


@dataclass(frozen=True, slots=True)
class ForeignState:
    """The state of an aggregator with another key arrived on this fleet's topic."""

    online: bool
    retained: bool


Event = Received | Sent | Connection | ForeignState


class PacketTooLarge(Exception):
    """The broker would drop the connection because of this packet, and again after every reconnect."""


class Link:
    """A connection to the broker that reconnects automatically.

    Args:
        url: the broker.
        topics: the fleet's topics.
        shard: the part of the fleet whose uploads to receive.
        key: signs outgoing messages.
        boot: how often this aggregator was started; the first half of every stamp.
        inbox: where events go; unbounded. After each `Connection` that is up, resend unacknowledged rows.
        clock: wall clock in seconds.
        context: for TLS; None trusts the system's certificate authorities.
        name: its client id, if the broker asks for the one in its certificate.
    """

    def __init__(
        self,
        *,
        url: BrokerUrl,
        topics: Topics,
        shard: str,
        key: SigningKey,
        boot: int,
        inbox: Queue[Any],
        clock: Callable[[], float],
        context: ssl.SSLContext | None = None,
        name: str = "",
    ) -> None:
        self._url = url
        self._topics = topics
        self._shard = shard
        self._key = key
        self._boot = boot
        self._inbox = inbox
        self._clock = clock
        # The client id includes the key, so that another fleet with the same name cannot take over our connection.
        self._name = name or f"{AGGREGATOR}-{topics.fleet}-{key.public.raw[:4].hex()}"
        self._watched = dict[str, Callable[[str], object]]()
        self._telemetry_s = self._told_telemetry_s = 0.0
        """The wanted telemetry interval, and the one last published in `ServerState`."""
        self._context = (context or ssl.create_default_context()) if url.tls else None
        self._sequence = itertools.count(1)
        self._publisher: mqtt.Client | None = None
        self._rows: dict[int, int] = {}
        """Outbox rows in flight on `_publisher`, by message id. Only the coordinator uses these two."""
        self._client: mqtt.Client | None = None
        self._stopping = threading.Event()
        self._up = threading.Event()
        self._lost = threading.Event()
        self._packet_bytes = PACKET_BYTES
        self._receive_maximum = IN_FLIGHT
        self._pause_s = PAUSE_S
        self._keeper = threading.Thread(target=self._keep_connected, name="link", daemon=True)

    @property
    def connected(self) -> bool:
        return self._up.is_set()

    def wait(self, timeout_s: float) -> bool:
        """Wait for the connection, and return whether it is up."""
        return self._up.wait(timeout_s)

    def start(self) -> None:
        """Connect, now or as soon as the broker can be reached."""
        self._keeper.start()

    def stop(self) -> None:
        """Publish that the aggregator is offline, since a clean disconnect sends no will, and disconnect."""
        self._stopping.set()
        client = self._client
        if client is not None and self.connected:
            state = self._topics.server_state
            offline = self._seal(state, ServerState(online=False, fleet=self._topics.fleet))
            with suppress(RuntimeError):  # the connection just broke, so the broker publishes the will
                client.publish(state, offline, AT_LEAST_ONCE, retain=True).wait_for_publish(GOODBYE_WITHIN_S)
        self._lost.set()
        self._keeper.join()

    def settle(self, sent: Sent) -> int | None:
        """Return the id of the acknowledged outbox row, or None if the message was not from the outbox."""
        return self._rows.pop(sent.mid, None) if sent.client is self._publisher else None

    def publish(self, row: Outgoing) -> None:
        """Send an outbox row. A `Sent` event follows its acknowledgement, unless the connection breaks first.

        Raises:
            PacketTooLarge: the broker does not take packets of this size.
        """
        client = self._client
        if client is None:
            return  # the row stays in the outbox
        data = self._seal(row.topic, message_of(row))
        size = len(data) + len(row.topic.encode()) + HEADER_BYTES
        if size > self._packet_bytes:
            raise PacketTooLarge(f"packet of {size} bytes to {row.topic}: broker takes at most {self._packet_bytes}")
        if client is not self._publisher:
            self._publisher = client
            self._rows = {}
        info = client.publish(row.topic, data, AT_LEAST_ONCE, row.retain, self._expiry(row))
        self._rows[info.mid] = row.id

    def announce(self, topic: str, data: bytes) -> None:
        """Publish an unsigned, retained message for listeners outside the fleet. Dropped if disconnected."""
        if self._client is not None and self.connected:
            self._client.publish(topic, data, AT_LEAST_ONCE, retain=True)

    def watch_retained(self, parent: str, found: Callable[[str], object]) -> None:
        """After each connect, call `found` with the name of every retained topic in `parent`. Call before `start`."""
        self._watched[parent] = found

    def repeat_state(self) -> None:
        """Publish again that this aggregator is online."""
        if self._client is not None and self.connected:
            self._publish_online(self._client)

    def set_telemetry_interval(self, telemetry_s: float) -> None:
        """Publish the telemetry interval if it has changed."""
        self._telemetry_s = telemetry_s
        if telemetry_s != (self._told_telemetry_s or TELEMETRY_S):
            self.repeat_state()

    def broadcast(self, topic: str, data: bytes) -> None:
        """Publish at QoS 0. The message is dropped if it is too large or there is no connection."""
        size = len(data) + len(topic.encode()) + HEADER_BYTES
        if self._client is not None and self.connected and size <= self._packet_bytes:
            self._client.publish(topic, data, AT_MOST_ONCE)

    def _expiry(self, row: Outgoing) -> Properties | None:
        if row.expires_at is None or self._client is None or self._client.protocol != mqtt.MQTTv5:
            return None
        properties = Properties(PacketTypes.PUBLISH)  # type: ignore[no-untyped-call]
        properties.MessageExpiryInterval = min(max(math.ceil(row.expires_at - self._clock()), 1), MAX_EXPIRY_S)
        return properties

    def _seal(self, topic: str, message: Message) -> bytes:
        stamp = Stamp(self._boot, next(self._sequence))
        time_ms = max(0, int(self._clock() * 1000))
        return seal(message, topic=topic, sender=AGGREGATOR, stamp=stamp, time_ms=time_ms, key=self._key)

    def _keep_connected(self) -> None:
        reported: str | None = ""
        while not self._stopping.is_set():
            try:
                client = self._connect()
            except OSError as error:
                if reported is not None and str(error) != reported:
                    self._inbox.put(Connection(up=False, detail=str(error)))
                reported = str(error)
                self._stopping.wait(PAUSE_S)
                continue
            reported = None  # the lost connection is reported elsewhere
            self._lost.wait()
            client.disconnect()
            client.loop_stop()
            if client.max_inflight_messages <= self._receive_maximum:
                self._stopping.wait(self._pause_s)
                self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)

    def _connect(self) -> mqtt.Client:
        """Detect the broker's MQTT version and connect. Raises an OSError that names the broker."""
        level = protocol_level(self._url.host, self._url.port, context=self._context)
        client = self._new_client(mqtt.MQTTv5 if level == MQTT_5 else mqtt.MQTTv311)
        self._lost.clear()
        if self._stopping.is_set():
            self._lost.set()
        try:
            if client.protocol == mqtt.MQTTv5:
                properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
                properties.ReceiveMaximum = UNREAD
                client.connect(self._url.host, self._url.port, KEEP_ALIVE_S, clean_start=True, properties=properties)
            else:
                client.connect(self._url.host, self._url.port, KEEP_ALIVE_S)
        except OSError as error:
            raise NoBroker(f"broker {self._url.host}:{self._url.port}: {error.strerror or error}") from error
        self._client = client
        client.loop_start()  # last, because its callbacks make other threads publish through `_client`
        return client

    def _new_client(self, protocol: MQTTProtocolVersion) -> mqtt.Client:
        client = mqtt.Client(
            CallbackAPIVersion.VERSION2,
            self._name,
            clean_session=None if protocol == mqtt.MQTTv5 else True,  # MQTT 5 uses clean_start instead
            protocol=protocol,
            reconnect_on_failure=False,
            manual_ack=True,
        )
        if self._url.username:
            client.username_pw_set(self._url.username, self._url.password)
        if self._context is not None:
            client.tls_set_context(self._context)
        state = self._topics.server_state
        will = self._seal(state, ServerState(online=False, fleet=self._topics.fleet))
        client.will_set(state, will, AT_LEAST_ONCE, retain=True)
        client.max_inflight_messages_set(min(IN_FLIGHT, self._receive_maximum))
        client.on_connect, client.on_disconnect = _logged(self._on_connect), _logged(self._on_disconnect)
        client.on_message, client.on_publish = _logged(self._on_message), _logged(self._on_publish)
        client.on_subscribe = _logged(self._on_subscribe)
        client.on_socket_open = _disable_nagle
        return client

    def _on_connect(
        self, client: mqtt.Client, _: Any, _flags: Any, reason: ReasonCode, properties: Properties | None
    ) -> None:
        if reason.is_failure:
            self._inbox.put(Connection(up=False, detail=f"broker {self._url} refused the connection: {reason}"))
            self._lost.set()
            return
        self._packet_bytes = getattr(properties, "MaximumPacketSize", PACKET_BYTES)
        self._receive_maximum = getattr(properties, "ReceiveMaximum", IN_FLIGHT)
        if self._receive_maximum < client.max_inflight_messages:
            self._lost.set()  # connect again, with this limit
            return
        names = [*self._topics.subscriptions_of_aggregator(self._shard), self._topics.server_state]
        names += [f"{parent}/+" for parent in self._watched]
        if client.protocol == mqtt.MQTTv5:
            client.subscribe([(name, SubscribeOptions(qos=AT_LEAST_ONCE)) for name in names])
        else:
            client.subscribe([(name, AT_LEAST_ONCE) for name in names])

    def _on_subscribe(
        self, client: mqtt.Client, _: Any, _mid: int, reasons: list[ReasonCode], _p: Properties | None
    ) -> None:
        """Publish "online" only after subscribing, or the manifests that devices send in response would be lost."""
        refused = next((reason for reason in reasons if reason.is_failure), None)
        if refused is not None:
            self._inbox.put(Connection(up=False, detail=f"broker {self._url} refused a subscription: {refused}"))
            return
        self._publish_online(client)
        self._pause_s = PAUSE_S
        self._up.set()
        self._inbox.put(Connection(up=True, detail=f"broker {self._url} connected, {_protocol_name(client)}"))

    def _publish_online(self, client: mqtt.Client) -> None:
        state = self._topics.server_state
        self._told_telemetry_s = self._telemetry_s
        online = self._seal(state, ServerState(True, self._topics.fleet, self._told_telemetry_s))
        client.publish(state, online, AT_LEAST_ONCE, retain=True)

    def _on_disconnect(self, _c: mqtt.Client, _: Any, _flags: Any, reason: ReasonCode, _p: Properties | None) -> None:
        self._up.clear()
        if not self._lost.is_set():
            self._inbox.put(Connection(up=False, detail=f"broker {self._url} lost: {reason}"))
        self._lost.set()

    def _on_message(self, client: mqtt.Client, _: Any, message: mqtt.MQTTMessage) -> None:
        acknowledge = partial(client.ack, message.mid, message.qos)
        if message.topic == self._topics.server_state:
            acknowledge()
            self._on_state(client, message)
            return
        parent, _, name = message.topic.rpartition("/")
        if parent in self._watched:
            acknowledge()
            if message.retain:
                self._watched[parent](name)
            return
        received = Received(message.topic, bytes(message.payload), retained=bool(message.retain))
        if client.protocol == mqtt.MQTTv5 and message.qos:
            self._inbox.put(replace(received, acknowledge=acknowledge))
        elif self._inbox.qsize() < UNREAD_WITHOUT_LIMIT:
            self._inbox.put(received)
            acknowledge()

    def _on_state(self, client: mqtt.Client, message: mqtt.MQTTMessage) -> None:
        """Report another aggregator's state. Override our own will, which some brokers publish after we reconnect."""
        if own := _state_in(message, self._key.public):
            if not (own.online or message.retain or self._stopping.is_set()):
                self._publish_online(client)
        elif foreign := _state_in(message, _AnyKey(self._key.public.raw)):
            self._inbox.put(ForeignState(foreign.online, bool(message.retain)))

    def _on_publish(self, client: mqtt.Client, _: Any, mid: int, _reason: ReasonCode, _p: Properties) -> None:
        self._inbox.put(Sent(mid, client))


class _AnyKey(VerifyKey):
    def verify(self, signature: bytes, data: bytes) -> None:
        """Accept every signature: the key of another aggregator is unknown."""


def _state_in(message: mqtt.MQTTMessage, key: VerifyKey) -> ServerState | None:
    try:
        found = open_envelope(bytes(message.payload), topic=message.topic, key_of=lambda _: key).message
    except RemoteProtocolError:
        return None
    return found if isinstance(found, ServerState) else None


def _logged(callback: Callable[..., None]) -> Callable[..., None]:
    """Log exceptions from `callback`. They would end paho's thread, and the connection would seem up forever."""

    @wraps(callback)
    def call(*arguments: Any) -> None:
        try:
            callback(*arguments)
        except Exception:
            log.exception("connection to the broker")

    return call


def _protocol_name(client: mqtt.Client) -> str:
    return "MQTT 5" if client.protocol == mqtt.MQTTv5 else "MQTT 3.1.1"


def _disable_nagle(_client: mqtt.Client, _userdata: Any, opened: Any) -> None:
    """Turn Nagle's algorithm off, which delays small packets by up to 40 ms."""
    opened.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
