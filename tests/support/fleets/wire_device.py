"""A virtual device (`scripts/lib/virtual`) with a real HTTP client and a real MQTT connection."""

import ssl
import threading
import time
from collections.abc import Iterable
from dataclasses import replace
from hashlib import sha256
from typing import Any

import httpx
from support.servers.mqtt_client import MqttClient, eventually
from virtual.agent import Outgoing, VirtualAgent
from virtual.ledger import Ledger

from bitfleet.aggregator.transport.mqtt.broker import BrokerUrl
from bitfleet.protocol.wire.messages import ModelOffer, Telemetry
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import TopicKind, Topics

CHUNK_BYTES = 2048
"""Small enough that even a small update has several chunks."""


class WireDevice:
    """One device; `serve` handles what has arrived since the last call.

    Attributes:
        hold_back: while set, only the first chunk of an update is sent.
        context: for a broker with TLS.
    """

    def __init__(self, name: str, http: httpx.Client, topics: Topics) -> None:
        self.agent, self.http, self.topics = VirtualAgent(name, 0, topics, Ledger()), http, topics
        self.models: list[ModelOffer] = []
        self.pieces: dict[tuple[bytes, int], bytes] = {}
        """Chunks of broadcasts, by digest and number."""
        self.chunks_sent, self.hold_back = 0, threading.Event()
        self.context: ssl.SSLContext | None = None
        self._taken = 0

    @property
    def accepted(self) -> set[str]:
        """Tasks whose update has a receipt."""
        return self.agent.done

    def join(self, token: str) -> None:
        answer = self.http.post("/api/v1/join", json=self.agent.join_request(token))
        assert answer.status_code == 201, answer.text
        welcome = answer.json()
        self.agent.server_key = VerifyKey(bytes.fromhex(welcome["server_key"]))
        self.url = BrokerUrl.parse(welcome["broker"])

    def connect(self) -> None:
        will = self.agent.will()
        self.mqtt = MqttClient(
            self.url, self.agent.name, clean=False, will=(will.topic, will.data), context=self.context
        )
        self.mqtt.__enter__()
        self._taken = 0
        self.mqtt.subscribe(*self.topics.subscriptions_of_device(self.agent.name), f"{self.topics.root}/model/#")
        self._publish(self.agent.introduce())

    def close(self) -> None:
        self.mqtt.__exit__(None, None, None)

    def report(self, lifecycle: str, progress: float) -> None:
        topic = self.topics.device(self.agent.name, "tele")
        telemetry = self.agent.sealed(topic, Telemetry(lifecycle, "t", progress, 1, 2, 0, 0.0))
        self.mqtt.publish(topic, telemetry.data, qos=0)

    def serve(self) -> None:
        """Answer what has arrived, and train what was offered."""
        while self._taken < len(self.mqtt.received):
            arrived = self.mqtt.received[self._taken]
            self._taken += 1
            topic, data = arrived.topic, bytes(arrived.payload)
            if (piece := self.topics.parse_model(topic)) is not None:
                assert piece not in self.pieces, "published once"
                self.pieces[piece] = data
            elif topic != self.topics.round_state():
                message = self.agent.opened(topic, data)
                self.models += [message] if isinstance(message, ModelOffer) else []
                self._publish(self.agent.on_opened(message, time.monotonic()))
        for offer in list(self.agent.working.values()):
            base = self.http.get(f"/api/v1/blobs/{offer.base.hex()}").content
            assert sha256(base).digest() == offer.base
            self.agent.train(offer)
            entry = self.agent.outbox[offer.task]
            entry.manifest = replace(entry.manifest, chunk_bytes=CHUNK_BYTES)
        self._publish(self.agent.due(time.monotonic()))

    def serve_until(self, condition: Any, what: str) -> None:
        def step() -> Any:
            self.serve()
            return condition()

        eventually(step, what, within_s=60)

    def resend(self) -> None:
        """Repeat the manifests of updates without a receipt."""
        self.agent.hurry()
        self._publish(self.agent.due(time.monotonic()))

    def _publish(self, messages: Iterable[Outgoing]) -> None:
        for message in messages:
            upward = self.topics.parse_upward(message.topic)
            if upward.door is TopicKind.CHUNK:
                if self.hold_back.is_set() and upward.chunk:
                    continue
                self.chunks_sent += 1
            self.mqtt.publish(message.topic, message.data, retain=message.retain)
