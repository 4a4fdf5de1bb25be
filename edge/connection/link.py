"""The agent's connection to the fleet. It signs outgoing messages, verifies incoming ones and reconnects.

Each connection takes a new session number, sets the will, subscribes, and sends birth and state (BF-020). It tries MQTT
5, falls back to 3.1.1 and remembers which worked. A background thread reconnects with back-off.
"""

import itertools
import logging
import random
import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Final, Self

from paho.mqtt.enums import MQTTProtocolVersion

from bitfleet.common.spelling import spell
from bitfleet.edge.connection.failures import CAP_S, JOIN, UNKNOWN_AUTHORITY, delays_s, explain
from bitfleet.edge.connection.mqtt import (
    IN_FLIGHT,
    PUBLISH_OVERHEAD_BYTES,
    V5,
    V311,
    VERSION_NAMES,
    Address,
    AggregatorAbsent,
    CertificateRejected,
    Connection,
    LinkError,
    PacketTooLarge,
    Ticket,
    Unreachable,
    VersionRefused,
    Will,
)
from bitfleet.edge.storage.journal import Journal
from bitfleet.protocol.errors import Refusal, RemoteProtocolError
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES, MIN_CHUNK_BYTES
from bitfleet.protocol.wire.envelope import AGGREGATOR, Stamp, admit, only, open_envelope, seal
from bitfleet.protocol.wire.messages import Birth, Message, RoundState, ServerState, State, Status, Telemetry
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey
from bitfleet.protocol.wire.topics import Topics

log = logging.getLogger(__name__)

ACK_TIMEOUT_S: Final = 20.0
GOODBYE_TIMEOUT_S: Final = 2.0
STABLE_AFTER_S: Final = 10.0
"""A connection that lasts this long resets the back-off."""
SHORT_S: Final = 60.0
"""Connections ended by a duplicate device are shorter than this, because both devices reconnect within seconds."""
REMEMBERED_S: Final = 3600.0
PAUSE_S: Final = 2.5
"""The aggregator needs messages two seconds apart to distinguish two devices.

Boot numbers count seconds (`edge.storage.journal`), and the device that connected last must have the highest.
"""
LONG_PAUSE_S: Final = 900.0


class Duplicate:
    """Detects another device with the same name and key, for example from a copied card or state folder.

    A broker allows one connection per name and closes the older one, so two such devices would disconnect each other
    forever. To prevent this, a device backs off when it is disconnected a second time. `is_copied` asks the aggregator
    whether it has seen two devices, and is only called after two short connections in a row.

    Attributes:
        pause_s: how long to wait before reconnecting.
    """

    def __init__(self, is_copied: Callable[[], bool]) -> None:
        self._is_copied = is_copied
        self._short_connections = 0
        self._found_s: list[float] = []
        self.pause_s = 0.0

    def found(self, lasted_s: float) -> bool:
        """Return whether the other device caused the latest disconnect."""
        self._short_connections = self._short_connections + 1 if lasted_s < SHORT_S else 0
        suspected = self.known or self._short_connections > 1
        found = suspected and self._is_copied()
        if found:
            self._found_s = [*self._recent(), time.monotonic()]
        self.pause_s = LONG_PAUSE_S if found and len(self._found_s) > 1 else PAUSE_S if suspected else 0.0
        return found

    @property
    def known(self) -> bool:
        """Whether another device was found within the last hour."""
        return bool(self._recent())

    def _recent(self) -> list[float]:
        since_s = time.monotonic() - REMEMBERED_S
        return [found_s for found_s in self._found_s if found_s > since_s]


class Link:
    """A context manager that keeps one device connected.

    Args:
        address: the broker's address.
        device: the device's name.
        topics: the fleet's topics.
        key: signs the device's messages.
        server_key: the aggregator's key, pinned when the device joined.
        journal: stores the boot and session numbers and the replay guard.
        birth: returns the birth message for a session number.
        status: returns whether the device can work now.
        on_up: called from the link's thread after each connect, once birth and state have been sent.
        on_message: called from the network thread with each verified message.
        on_piece: called from the network thread with the digest, number and bytes of each broadcast piece.
        precision: the precision whose broadcasts to subscribe to, or empty for none.
        max_backoff_s: the longest delay between connection attempts.
        rng: the source of jitter.
        tls: returns the TLS context, or None to trust the system's certificate authorities.
        is_copied: asks the aggregator whether another device has the same name and key.
    """

    def __init__(
        self,
        address: Address,
        device: str,
        topics: Topics,
        key: SigningKey,
        server_key: VerifyKey,
        journal: Journal,
        *,
        birth: Callable[[int], Birth],
        status: Callable[[], Status],
        on_up: Callable[[], None] = lambda: None,
        on_message: Callable[[Message], None] = lambda _: None,
        on_piece: Callable[[bytes, int, bytes], None] = lambda _digest, _number, _data: None,
        precision: str = "",
        max_backoff_s: float = CAP_S,
        rng: random.Random | None = None,
        tls: Callable[[], ssl.SSLContext | None] = lambda: None,
        is_copied: Callable[[], bool] = lambda: False,
    ) -> None:
        self._address = address
        self._device = device
        self._topics = topics
        self._key = key
        self._server_key = server_key
        self._journal = journal
        self._birth = birth
        self._status = status
        self._on_up = on_up
        self._on_message = on_message
        self._on_piece = on_piece
        self._precision = precision
        self._tls = tls
        self._rng = rng or random.Random()
        self._max_backoff_s = max_backoff_s
        self._version = V5
        self._in_flight = IN_FLIGHT
        self._session = 0
        self._sequence = itertools.count(1)
        self._stamping = threading.Lock()
        self._announcing = threading.Lock()
        self._connection: Connection | None = None
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._keep_connected, name="link", daemon=True)
        self._duplicate = Duplicate(is_copied)
        self.sent_bytes = 0
        self.received_bytes = 0
        self.certificate_rejected = False
        """Whether the broker rejected the device's certificate at the last attempt."""
        self.foreign = False
        """Whether the aggregator at this broker differs from the one that the device joined."""
        self.has_dropped = False
        """Whether a message was lost because of the disk. Whoever makes up for that resets it."""
        self.heard_aggregator = False
        """Whether the aggregator's state has arrived on this connection."""

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._closing.set()
        connection = self._connection
        if connection is not None and not connection.lost.is_set():
            self._report_offline(connection)
            connection.close()
        self._thread.join()

    @property
    def connected(self) -> bool:
        return self._connection is not None and not self._connection.lost.is_set()

    @property
    def version(self) -> str:
        """The version of MQTT in use, or to be tried next."""
        return VERSION_NAMES[self._version]

    @property
    def packet_bytes(self) -> int:
        """The largest packet the broker accepts. Raises Unreachable without a connection."""
        return self._live().packet_bytes

    @property
    def trouble(self) -> str:
        """A description of a problem that the user has to fix, or an empty string."""
        if self.foreign:
            return (
                f"the aggregator at broker {self._address} is not the one that this device has joined: it was set up"
                f" again, or is another fleet's; to join it, get a token from its operator and run {JOIN}"
            )
        if self._duplicate.known:
            return (
                f"another device uses the name and key of {self._device}, perhaps from a copied card or state folder;"
                f" on one of them run {spell('leave --new-key')}, and join under another name (--device)"
            )
        return ""

    def chunk_bytes(self, topic: str) -> int:
        """Return how many payload bytes fit in one publish to `topic` (BF-031).

        Raises PacketTooLarge if even the smallest chunk does not fit.
        """
        room = self.packet_bytes - len(topic.encode()) - PUBLISH_OVERHEAD_BYTES
        if room < MIN_CHUNK_BYTES:
            raise PacketTooLarge(
                f"broker {self._address} accepts packets of {self.packet_bytes} bytes:"
                f" expected room for a chunk of {MIN_CHUNK_BYTES}"
            )
        return min(DEFAULT_CHUNK_BYTES, room)

    def send(self, topic: str, message: Message | bytes, *, qos: int = 1, retain: bool = False) -> Ticket:
        """Sign and publish a message, or publish a raw chunk. Raises LinkError. Use `confirm` to wait for delivery."""
        data = message if isinstance(message, bytes) else self._sign(message, topic)
        ticket = self._live().send(topic, data, qos=qos, retain=retain)
        self.sent_bytes += len(data) + len(topic)
        return ticket

    def confirm(self, ticket: Ticket, timeout_s: float = ACK_TIMEOUT_S) -> None:
        """Wait for the broker's acknowledgement. Raises LinkError if there was none, or the topic has no subscriber."""
        self._live().confirm(ticket, timeout_s)

    def report(self, telemetry: Telemetry) -> None:
        self.send(self._topics.device(self._device, "tele"), telemetry, qos=0)

    def announce(self) -> None:
        """Resend birth and state after the device has changed. Every new connection also sends them."""
        with self._announcing:  # otherwise a birth that was described first could be sent last
            self.send(self._topics.device(self._device, "birth"), self._birth(self._session), retain=True)
            self._send_state(self._status())

    def listen(self, precision: str) -> None:
        """Subscribe to the broadcasts of one precision, or none. The subscription survives reconnects."""
        before = self._precision
        self._precision = precision
        if self.connected:
            old, new = (self._topics.models(name) if name else "" for name in (before, precision))
            self._live().change_subscription(old, new)

    def _sign(self, message: Message, topic: str) -> bytes:
        with self._stamping:  # stamps and times must rise together, or the aggregator sees two devices
            stamp = Stamp(self._journal.record.boot, next(self._sequence))
            time_ms = time.time_ns() // 1_000_000
        return seal(message, topic=topic, sender=self._device, stamp=stamp, time_ms=time_ms, key=self._key)

    def _verified(self, data: bytes, topic: str) -> Message | None:
        """Verify and return a message. Returns None for a state or will from before the aggregator's last start.

        The replay guard is in the journal, so a stamp reaches the disk before its message is handled. If the agent is
        killed in between, the message arrives again, because the aggregator repeats unanswered messages.

        Raises:
            RemoteProtocolError: the message is not from the aggregator, is for another topic, or is a replay.
        """
        envelope = open_envelope(data, topic=topic, key_of=only(AGGREGATOR, self._server_key))
        record = self._journal.record
        if isinstance(envelope.message, ServerState | RoundState):
            if envelope.stamp.boot < record.server_boot:
                return None
            if envelope.stamp.boot > record.server_boot:
                self._journal.change(server_boot=envelope.stamp.boot)
            return envelope.message
        self._journal.change(seen=admit(record.seen, envelope))
        return envelope.message

    def _send_state(self, status: Status) -> Ticket:
        return self.send(self._topics.device(self._device, "state"), State(status, self._session), retain=True)

    def _report_offline(self, connection: Connection) -> None:
        try:
            connection.confirm(self._send_state(Status.OFFLINE), GOODBYE_TIMEOUT_S)
        except AggregatorAbsent:
            pass  # the message is retained, so the aggregator receives it later
        except LinkError as error:
            log.warning("device %s: could not report going offline: %s", self._device, error)

    def _live(self) -> Connection:
        connection = self._connection
        if connection is None or connection.lost.is_set():
            raise Unreachable(f"broker {self._address}: not connected")
        return connection

    def _keep_connected(self) -> None:
        delays = self._delays()
        logged = ""
        while not self._closing.is_set():
            started_s = time.monotonic()
            try:
                connection = self._connect()
            except Exception as error:  # noqa: BLE001 (any error, even a full disk: no other thread reconnects)
                if str(error) != logged:  # log once, so that a long outage does not fill the disk
                    log.warning("device %s: %s; trying again", self._device, error)
                logged = str(error)
                self.certificate_rejected = isinstance(error, CertificateRejected)
                self.foreign = self.foreign or (explain(error) or ("",))[0] == UNKNOWN_AUTHORITY
            else:
                logged = ""
                self.certificate_rejected = False
                connection.lost.wait()
                connection.close()
                if not self._closing.is_set():
                    log.warning("device %s: connection to broker %s lost", self._device, self._address)
                if time.monotonic() - started_s > STABLE_AFTER_S:
                    delays = self._delays()
                self._yield_to_duplicate(lasted_s=time.monotonic() - started_s)
            self._closing.wait(next(delays))

    def _yield_to_duplicate(self, *, lasted_s: float) -> None:
        """Wait after a disconnect if another device may have the same name and key."""
        if self._closing.is_set():
            return
        found = self._duplicate.found(lasted_s)
        self._closing.wait(self._duplicate.pause_s)
        if found and not self._closing.is_set():
            # Sign with a new boot number. If the disk is full, our messages are rejected until space is freed.
            with suppress(OSError):
                self._journal.change(boot=self._journal.above(self._journal.record.boot))

    def _delays(self) -> Iterator[float]:
        return delays_s(self._rng, cap_s=self._max_backoff_s)

    def _connect(self) -> Connection:
        """Connect, subscribe, and send birth and state."""
        self.heard_aggregator = False
        try:
            connection = self._open(self._version)
        except VersionRefused:
            other = V311 if self._version == V5 else V5
            connection = self._open(other)
            self._version = other
        self._connection = connection
        models = (self._topics.models(self._precision),) if self._precision else ()
        try:
            connection.subscribe((*self._topics.subscriptions_of_device(self._device), *models))
            self.announce()
        except LinkError:
            connection.close()
            raise
        if self._closing.is_set():  # the link was closed while connecting
            connection.close()
            return connection
        log.info("device %s: connected to broker %s, MQTT %s", self._device, self._address, self.version)
        self._on_up()
        return connection

    def _open(self, version: MQTTProtocolVersion) -> Connection:
        self._session = self._journal.next_session()
        topic = self._topics.device(self._device, "state")
        connection = Connection(
            self._address,
            self._device,
            version,
            Will(topic, self._sign(State(Status.OFFLINE, self._session), topic)),
            on_message=self._receive,
            in_flight=self._in_flight,
            context=self._tls() if self._address.tls else None,
        )
        connection.open()
        if connection.receive_maximum < self._in_flight:  # paho only accepts this limit before connecting
            self._in_flight = connection.receive_maximum
            connection.close()
            return self._open(version)
        return connection

    def _receive(self, topic: str, data: bytes) -> None:
        self.received_bytes += len(data) + len(topic)
        try:
            piece = self._topics.parse_model(topic)
            if piece is not None:
                self._on_piece(*piece, data)
                return
            message = self._verified(data, topic)
        except RemoteProtocolError as error:
            if error.refusal is Refusal.FORGED and (self.foreign or topic == self._topics.server_state):
                self.foreign = True  # reported once, by `trouble`
                return
            level = logging.DEBUG if error.refusal is Refusal.REPLAYED else logging.WARNING  # QoS 1 may deliver twice
            log.log(level, "device %s: message on %s rejected (%s): %s", self._device, topic, error.refusal, error)
            return
        except OSError as error:  # the replay guard could not be written
            self.has_dropped = True
            log.error("device %s: message on %s dropped: %s", self._device, topic, error)  # noqa: TRY400 (expected)
            return
        if topic == self._topics.server_state:
            self.foreign = False
            self.heard_aggregator = self.heard_aggregator or message is not None
        if message is not None:
            self._on_message(message)
