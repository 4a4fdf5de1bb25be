"""A single MQTT connection.

paho keeps unacknowledged publishes in memory and resends them on every reconnect, even if they make the broker close
the connection. Each connection therefore uses a new client. Updates that must not be lost are in the outbox.
"""

import logging
import ssl
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from socket import IPPROTO_TCP, TCP_NODELAY
from typing import Any, Final, Self

from paho.mqtt.client import Client, MQTTMessageInfo
from paho.mqtt.enums import CallbackAPIVersion, MQTTErrorCode, MQTTProtocolVersion
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.properties import Properties

from bitfleet.common.urls import broker_parts, without_pin, without_secrets

log = logging.getLogger(__name__)

IN_FLIGHT: Final = 16
"""Unacknowledged publishes each way: 1 MB of chunks, which a small board can hold."""
SESSION_EXPIRY_S: Final = 24 * 3600
KEEP_ALIVE_S: Final = 60
TCP_TIMEOUT_S: Final = 10.0
MAX_PACKET_BYTES: Final = (1 << 28) - 1
"""MQTT's own limit of 256 MB, used if the broker does not state one."""
PUBLISH_OVERHEAD_BYTES: Final = 64
"""Upper bound for the fixed header, lengths, packet id and properties of a PUBLISH."""
_NO_SUBSCRIBERS: Final = 16
_POLL_S: Final = 0.1

V5: Final = MQTTProtocolVersion.MQTTv5
V311: Final = MQTTProtocolVersion.MQTTv311
VERSION_NAMES: Final = {V5: "5", V311: "3.1.1"}
CONNACK_TIMEOUT_S: Final = {V5: 2.0, V311: 10.0}
"""Short for MQTT 5, because silence may mean a 3.1.1 broker (`_may_be_older`). Slow links fall back to 3.1.1 too."""
_VERSION_MESSAGE: Final = "protocol version"


class LinkError(Exception):
    """A message could not be sent; an update stays in the outbox."""


class Unreachable(LinkError):
    """There is no connection to the broker. The message gives the address and the reason."""


class CertificateRejected(Unreachable):
    """The broker closed the TLS connection immediately because it rejects the device's certificate."""


class VersionRefused(Unreachable):
    """The broker does not speak this version of MQTT."""


class NotDelivered(LinkError):
    """The broker did not acknowledge a publish."""


class AggregatorAbsent(LinkError):
    """The topic has no subscriber."""


class PacketTooLarge(LinkError):
    """The broker would close the connection for this packet, so it was not sent."""


@dataclass(frozen=True, slots=True)
class Address:
    """A broker's address and optional credentials. Only the camera's clients use `fingerprint`."""

    host: str
    port: int
    tls: bool
    username: str = ""
    password: str = field(default="", repr=False)
    fingerprint: str = ""

    @classmethod
    def parse(cls, url: str) -> Self:
        """Read `mqtt://[user:password@]host[:1883]` or `mqtts://…[:8883]`. Raises ValueError for anything else."""
        try:
            return cls(*broker_parts(url), without_pin(url)[1])
        except ValueError:
            raise ValueError(
                f"broker URL {without_secrets(url)}: expected mqtt://host[:port] or mqtts://host[:port]"
            ) from None

    def __str__(self) -> str:
        return f"{self.host}:{self.port}"


@dataclass(frozen=True, slots=True)
class Will:
    """A retained message that the broker publishes if the device disappears."""

    topic: str
    payload: bytes


@dataclass(frozen=True, slots=True)
class Ticket:
    """A handle for waiting until a sent message is acknowledged."""

    topic: str
    info: MQTTMessageInfo


class Connection:
    """A connection with a persistent session, which the broker keeps for a day. Thread-safe.

    `in_flight` limits unacknowledged publishes and must not exceed the broker's `receive_maximum`. `on_message` is
    called from paho's thread. Without a `context`, TLS trusts the system's certificate authorities. Unless it
    `acknowledges` what it receives, the broker keeps that for the session's next connection.
    """

    def __init__(
        self,
        address: Address,
        client_id: str,
        version: MQTTProtocolVersion,
        will: Will | None = None,
        *,
        on_message: Callable[[str, bytes], None] = lambda _topic, _payload: None,
        in_flight: int = IN_FLIGHT,
        context: ssl.SSLContext | None = None,
        acknowledges: bool = True,
    ) -> None:
        self.address = address
        self.version = version
        self.lost = threading.Event()
        self.packet_bytes = MAX_PACKET_BYTES
        self.receive_maximum = IN_FLIGHT
        self._answered = threading.Event()
        self._refusal: str | None = None
        self._closed_early = False
        self._subscribed = threading.Event()
        self._not_granted = False
        self._reasons: dict[int, Any] = {}
        self._on_message = on_message
        client = Client(
            CallbackAPIVersion.VERSION2,
            client_id,
            clean_session=None if version == V5 else False,  # MQTT 5 sets this in CONNECT, and paho rejects it here
            protocol=version,
            reconnect_on_failure=False,
            manual_ack=not acknowledges,
        )
        client.on_connect = self._connected
        client.on_disconnect = self._disconnected
        client.on_publish = self._published
        client.on_message = self._received
        client.on_subscribe = self._granted
        client.on_socket_open = _disable_nagle
        client.connect_timeout = TCP_TIMEOUT_S
        client.max_inflight_messages_set(in_flight)
        if will is not None:
            client.will_set(will.topic, will.payload, qos=1, retain=True)
        if address.username:
            client.username_pw_set(address.username, address.password)
        if address.tls:
            client.tls_set_context(context or ssl.create_default_context())
        self._client = client

    def open(self) -> None:
        """Connect and wait for the broker's CONNACK. Raises VersionRefused, or Unreachable for any other reason."""
        timeout_s = CONNACK_TIMEOUT_S[self.version]
        try:
            self._connect()
        except (OSError, ValueError) as error:
            raise Unreachable(f"broker {self.address}: {error}") from error
        self._client.loop_start()
        answered = self._answered.wait(timeout_s)
        if answered and self._refusal is None:
            return
        self.close()
        reason = self._refusal or f"no CONNACK within {timeout_s:g} s"
        if self._may_be_older(answered=answered):
            raise VersionRefused(f"broker {self.address}: does not speak MQTT {VERSION_NAMES[self.version]} ({reason})")
        if self.address.tls and self._closed_early:
            raise CertificateRejected(
                f"broker {self.address}: {reason}; it may no longer accept this device's certificate"
            )
        raise Unreachable(f"broker {self.address}: {reason}")

    def subscribe(self, topics: Sequence[str]) -> None:
        """Subscribe at QoS 1 and wait for the SUBACK. Raises Unreachable on rejection or timeout."""
        self._client.subscribe([(topic, 1) for topic in topics])
        timeout_s = CONNACK_TIMEOUT_S[V311]
        if not self._subscribed.wait(timeout_s):
            raise Unreachable(f"broker {self.address}: no SUBACK within {timeout_s:g} s")
        if self._not_granted:
            raise Unreachable(f"broker {self.address}: rejected the subscriptions to {', '.join(topics)}")

    def change_subscription(self, before: str, after: str) -> None:
        """Replace one subscription with another, without waiting for the broker. Either topic may be empty."""
        if before:
            self._client.unsubscribe(before)
        if after:
            self._client.subscribe(after, 1)

    def send(self, topic: str, payload: bytes, *, qos: int = 1, retain: bool = False) -> Ticket:
        """Publish from the network thread; `confirm` waits for the acknowledgement.

        Raises PacketTooLarge or Unreachable.
        """
        size = len(payload) + len(topic.encode()) + PUBLISH_OVERHEAD_BYTES
        if size > self.packet_bytes:
            raise PacketTooLarge(
                f"publish to {topic} of about {size} bytes: broker {self.address} accepts {self.packet_bytes}"
            )
        info = self._client.publish(topic, payload, qos=qos, retain=retain)
        if info.rc != MQTTErrorCode.MQTT_ERR_SUCCESS or self.lost.is_set():
            raise Unreachable(f"publish to {topic}: the connection to broker {self.address} is gone")
        return Ticket(topic, info)

    def confirm(self, ticket: Ticket, timeout_s: float) -> None:
        """Wait for the broker's acknowledgement.

        Raises NotDelivered, or AggregatorAbsent without a subscriber (MQTT 5).
        """
        give_up_at = time.monotonic() + timeout_s
        while not ticket.info.is_published():
            if self.lost.is_set():
                raise NotDelivered(f"publish to {ticket.topic}: connection lost before the acknowledgement")
            if time.monotonic() > give_up_at:
                raise NotDelivered(f"publish to {ticket.topic}: no acknowledgement within {timeout_s:g} s")
            ticket.info.wait_for_publish(_POLL_S)
        reason = self._reasons.pop(ticket.info.mid, None)
        if reason is None:
            return
        if reason.value == _NO_SUBSCRIBERS:
            raise AggregatorAbsent(f"publish to {ticket.topic}: no subscriber at broker {self.address}")
        raise NotDelivered(f"publish to {ticket.topic}: broker {self.address} rejected it ({reason})")

    def close(self) -> None:
        """Disconnect cleanly, so that the broker does not publish the will."""
        self._client.disconnect()
        self._client.loop_stop()
        self.lost.set()

    def _may_be_older(self, *, answered: bool) -> bool:
        """Whether the broker may only speak an older version.

        Some MQTT 3.1.1 brokers say so, and some close the connection. Others (amqtt) misread the MQTT 5 properties as
        the length of a client id and wait for more bytes.
        """
        says_so = _VERSION_MESSAGE in (self._refusal or "").lower()
        return says_so or (self.version == V5 and (not answered or self._closed_early))

    def _connect(self) -> None:
        host = self.address.host
        port = self.address.port
        if self.version == V5:
            properties = Properties(PacketTypes.CONNECT)  # type: ignore[no-untyped-call]
            properties.SessionExpiryInterval = SESSION_EXPIRY_S
            properties.ReceiveMaximum = IN_FLIGHT
            self._client.connect(host, port, KEEP_ALIVE_S, clean_start=False, properties=properties)
        else:
            self._client.connect(host, port, KEEP_ALIVE_S)

    def _connected(self, _client: Client, _userdata: Any, _flags: Any, reason: Any, properties: Any) -> None:
        if reason.is_failure:
            self._refusal = f"refused the connection: {reason}"
        else:
            self.packet_bytes = getattr(properties, "MaximumPacketSize", MAX_PACKET_BYTES)
            self.receive_maximum = getattr(properties, "ReceiveMaximum", IN_FLIGHT)
        self._answered.set()

    def _disconnected(self, _client: Client, _userdata: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        if not self._answered.is_set():
            self._refusal = f"closed the connection before CONNACK ({reason})"
            self._closed_early = True
        self.lost.set()
        self._answered.set()

    def _published(self, _client: Client, _userdata: Any, mid: int, reason: Any, _properties: Any) -> None:
        if reason.is_failure or reason.value == _NO_SUBSCRIBERS:
            self._reasons[mid] = reason

    def _granted(self, _client: Client, _userdata: Any, _mid: int, reasons: Any, _properties: Any) -> None:
        self._not_granted = any(reason.is_failure for reason in reasons)
        self._subscribed.set()

    def _received(self, _client: Client, _userdata: Any, message: Any) -> None:
        """Deliver a message. An uncaught exception would kill paho's thread while the connection still looks alive."""
        try:
            self._on_message(message.topic, bytes(message.payload))
        except Exception:
            log.exception("broker %s: dropped a message", self.address)


def _disable_nagle(_client: Client, _userdata: Any, opened: Any) -> None:
    """Disable Nagle's algorithm, which delays small packets by up to 40 ms."""
    opened.setsockopt(IPPROTO_TCP, TCP_NODELAY, 1)
