"""A virtual device with its connection: what has arrived, what is due, and when it leaves and returns."""

import random
import socket
import time
from collections.abc import Iterable
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from hashlib import sha256
from math import inf
from typing import Any, Final

import paho.mqtt.client as mqtt
import urllib3
from paho.mqtt.enums import CallbackAPIVersion

from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.wire.messages import Offer
from virtual.agent import Outgoing, VirtualAgent

BROADCAST_WAIT_S: Final = 2.0
"""How long to wait for a broadcast before downloading the base model, as `edge.connection.downloads` does."""
FIRST_PAUSE_S: Final = 0.5
LONGEST_PAUSE_S: Final = 8.0

KEEP_ALIVE_S: Final = 30
CONNECT_WITHIN_S: Final = 5.0
IN_FLIGHT: Final = 20


class Bases:
    """Base models of a crowd: fetched over HTTP once for all its devices, checked by their digest, and not decoded."""

    def __init__(self, url: str, http: urllib3.PoolManager) -> None:
        self._url = url
        self._http = http
        self._pool = ThreadPoolExecutor(4, thread_name_prefix="bases")
        self._wanted: dict[bytes, Future[bool]] = {}

    def has(self, digest: bytes) -> bool:
        """Whether a base model is here; if not, it is downloaded in the background."""
        future = self._wanted.get(digest)
        if future is None or (future.done() and not future.result()):
            self._wanted[digest] = self._pool.submit(self._fetch, digest)
            return False
        return future.done()

    def _fetch(self, digest: bytes) -> bool:
        try:
            answer = self._http.request("GET", f"{self._url}/api/v1/blobs/{digest.hex()}")
        except urllib3.exceptions.HTTPError:
            return False
        return answer.status == 200 and sha256(answer.data).digest() == digest


@dataclass
class Member:
    """A device of a crowd, whose training takes up to `training_s`.

    Like a small board, it uses MQTT 3.1.1 with a persistent session. Its paho `client` has no thread, so that one loop
    can serve hundreds of them. `client` is None until a connection is started, and after it was cut.
    """

    agent: VirtualAgent
    bases: Bases
    rng: random.Random
    training_s: float
    broker: BrokerUrl = field(init=False)
    present: bool = False
    silent: bool = False
    leaves_at_s: float = inf
    returns_at_s: float = inf
    connects_at_s: float = inf
    client: mqtt.Client | None = None
    _broadcasts: set[str] = field(default_factory=set)
    """The topics of the base models that it has subscribed to."""
    _reports_at_s: float = 0.0
    _reports_every_s: float = 0.0
    _pause_s: float = FIRST_PAUSE_S
    _received_bytes: dict[bytes, int] = field(default_factory=dict)
    _begun: dict[str, float] = field(default_factory=dict)
    """When to fall back to HTTP for an offer's base model, by task."""
    _ready_at_s: dict[str, float] = field(default_factory=dict)

    # --- connection ---

    @property
    def socket(self) -> socket.socket | None:
        """The socket to watch with a selector, or None without a connection."""
        found = self.client and self.client.socket()
        return found if isinstance(found, socket.socket) else None

    def connect(self, now_s: float) -> None:
        """Try to start a connection. If that fails, `connects_at_s` is the next attempt."""
        client = mqtt.Client(CallbackAPIVersion.VERSION2, self.agent.name, clean_session=False)
        will = self.agent.will()
        client.connect_timeout = CONNECT_WITHIN_S
        if self.broker.username:
            client.username_pw_set(self.broker.username, self.broker.password)
        client.will_set(will.topic, will.data, 1, retain=True)
        client.max_inflight_messages_set(IN_FLIGHT)
        client.on_connect = self._on_connect
        client.on_subscribe = self._on_up
        client.on_message = self._on_message
        self.client = client
        self.connects_at_s = inf
        try:
            client.connect(self.broker.host, self.broker.port, KEEP_ALIVE_S)
        except OSError:
            self.lost(now_s)

    def cut(self) -> None:
        """Disconnect without a packet, so that the broker publishes the will."""
        stream = self.socket
        self.client = None
        if stream is not None:
            with suppress(OSError):
                stream.shutdown(socket.SHUT_RDWR)
            stream.close()

    def lost(self, now_s: float) -> None:
        """Connect again after a pause."""
        self.present = False
        self.cut()
        self.connects_at_s = now_s + self._pause_s * self.rng.uniform(0.5, 1.5)
        self._pause_s = min(2 * self._pause_s, LONGEST_PAUSE_S)

    def vanish(self, *, silent: bool) -> None:
        """Leave, with the connection either cut or open and silent."""
        self.present = False
        self.silent = silent
        self.connects_at_s = inf
        self._begun.clear()
        self._ready_at_s.clear()
        self.agent.working.clear()
        if not silent:
            self.cut()

    def _on_connect(self, client: mqtt.Client, _user: Any, _flags: Any, reason: Any, _properties: Any) -> None:
        if not reason.is_failure:
            own = self.agent.topics.subscriptions_of_device(self.agent.name)
            client.subscribe([(name, 0 if "/model/" in name else 1) for name in (*own, *self._broadcasts)])

    def _on_up(self, *_: Any) -> None:
        if not self.silent:
            self.present = True
            self._pause_s = FIRST_PAUSE_S
            self.send(self.agent.introduce())

    # --- work ---

    def _on_message(self, _client: mqtt.Client, _user: Any, message: mqtt.MQTTMessage) -> None:
        if self.silent:
            return
        now_s = time.monotonic()
        with suppress(RemoteProtocolError):  # ignore damaged messages
            if piece := self.agent.topics.parse_model(message.topic):
                self._received_bytes[piece[0]] = self._received_bytes.get(piece[0], 0) + len(message.payload)
            else:
                self.send(self.agent.on_message(message.topic, bytes(message.payload), now_s))
        for offer in self.agent.working.values():
            self._begin(offer, now_s)

    @property
    def busy(self) -> bool:
        return self.present and bool(self.agent.working or self.agent.outbox)

    def tick(self, now_s: float) -> None:
        for offer in list(self.agent.working.values()):
            self._work(offer, now_s)
        self.send(self.agent.due(now_s))

    def report(self, now_s: float) -> None:
        """Send telemetry if it is due. Devices spread over each new interval, or it would come in waves."""
        if self._reports_every_s != (every_s := self.agent.telemetry_s):
            self._reports_every_s, self._reports_at_s = every_s, now_s + every_s * self.rng.random()
        elif self.present and now_s >= self._reports_at_s:
            self.send([self.agent.report()])
            self._reports_at_s = now_s + every_s

    def _begin(self, offer: Offer, now_s: float) -> None:
        if offer.task not in self._begun:
            if self.client and (topic := self.agent.topics.models(offer.precision)) not in self._broadcasts:
                self._broadcasts.add(topic)
                self.client.subscribe(topic, 0)
            working = self.agent.working
            self._begun = {task: at_s for task, at_s in self._begun.items() if task in working}
            self._begun[offer.task] = now_s + BROADCAST_WAIT_S * offer.broadcast
            self._ready_at_s = {task: at_s for task, at_s in self._ready_at_s.items() if task in working}
            bases = (each.newest.digest for each in working.values())
            self._received_bytes = {digest: self._received_bytes.get(digest, 0) for digest in bases}

    def _work(self, offer: Offer, now_s: float) -> None:
        if offer.task in self._ready_at_s:
            if now_s >= self._ready_at_s[offer.task]:
                del self._ready_at_s[offer.task]
                self.agent.train(offer)
        elif self._has_base(offer, now_s):
            takes_s = 0.0 if offer.features else self.rng.uniform(0, self.training_s)
            self._ready_at_s[offer.task] = now_s + takes_s

    def _has_base(self, offer: Offer, now_s: float) -> bool:
        newest = offer.newest
        if self._received_bytes.get(newest.digest, 0) >= newest.payload_bytes:
            return True
        return now_s >= self._begun[offer.task] and self.bases.has(newest.digest)

    def send(self, messages: Iterable[Outgoing]) -> None:
        for message in messages:
            if self.client:
                self.client.publish(message.topic, message.data, 1, message.retain)
