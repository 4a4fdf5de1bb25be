"""Finds out whether a broker passes on large messages, by sending one as large as a chunk of an upload.

It goes to a topic for the device's own chunks, under a shard that no aggregator reads. Over MQTT 5, a broker says that
it rejects a message. Over 3.1.1, it may acknowledge the message and drop it, which only a subscriber notices.
"""

import queue
import secrets
from contextlib import suppress
from dataclasses import dataclass
from enum import Enum, auto
from functools import partial
from ssl import SSLContext
from typing import Final

from bitfleet.edge.connection.mqtt import (
    PUBLISH_OVERHEAD_BYTES,
    V5,
    V311,
    VERSION_NAMES,
    Address,
    AggregatorAbsent,
    Connection,
    LinkError,
    Unreachable,
    VersionRefused,
)
from bitfleet.protocol.wire.chunks import DEFAULT_CHUNK_BYTES
from bitfleet.protocol.wire.topics import Topics

SHARD: Final = "size-probe"
TIMEOUT_S: Final = 20.0
"""As long as the agent waits for the acknowledgement of a chunk."""
ECHO_S: Final = 2.0
"""A broker that does not let the device read its own messages may grant the subscription all the same."""


class Fate(Enum):
    """What became of the large message."""

    ARRIVED = auto()
    ACKNOWLEDGED = auto()
    DROPPED = auto()


@dataclass(frozen=True, slots=True)
class Probe:
    """The broker's version of MQTT, and the large message."""

    version: str
    payload_bytes: int
    fate: Fate


def probe(address: Address, topics: Topics, device: str, context: SSLContext | None, *, as_agent: bool) -> Probe:
    """Send a small message, and then a large one. Raises LinkError if even the small one fails.

    Args:
        address: the broker's address.
        topics: the fleet's topics.
        device: the device's name.
        context: for TLS.
        as_agent: use the agent's client id and session, as brokers demand that know devices by their certificates.
            The agent must not be running. Its queued messages are left for it, and nothing is subscribed to.
    """
    topic = topics.chunk(SHARD, device, secrets.token_hex(8), 0)
    echoes = queue.SimpleQueue[int]()

    def on_message(received: str, payload: bytes) -> None:
        if received == topic:
            echoes.put(len(payload))

    client_id = device if as_agent else f"{device[:57]}-doctor"
    connect = partial(Connection, address, client_id, on_message=on_message, context=context, acknowledges=not as_agent)
    try:
        (connection := connect(V5)).open()
    except VersionRefused:
        (connection := connect(V311)).open()
    try:
        if not as_agent:
            with suppress(Unreachable):
                connection.subscribe([topic])
        _send(connection, topic, 1)
        hears_itself = not as_agent and _next(echoes, ECHO_S) == 1
        size = min(DEFAULT_CHUNK_BYTES, connection.packet_bytes - len(topic) - PUBLISH_OVERHEAD_BYTES)
        fate = _fate(connection, topic, size, echoes if hears_itself else None)
        return Probe(VERSION_NAMES[connection.version], size, fate)
    finally:
        if not as_agent:
            connection.change_subscription(topic, "")
        connection.close()


def _fate(connection: Connection, topic: str, size: int, echoes: "queue.SimpleQueue[int] | None") -> Fate:
    try:
        _send(connection, topic, size)
        _send(connection, topic, 0)  # messages keep their order, so its echo ends the wait for the large one
    except LinkError:
        return Fate.DROPPED
    if echoes is None:
        return Fate.ACKNOWLEDGED
    return Fate.ARRIVED if _next(echoes, TIMEOUT_S) == size else Fate.DROPPED


def _send(connection: Connection, topic: str, size: int) -> None:
    with suppress(AggregatorAbsent):
        connection.confirm(connection.send(topic, bytes(size)), TIMEOUT_S)


def _next(echoes: "queue.SimpleQueue[int]", timeout_s: float) -> int | None:
    with suppress(queue.Empty):
        return echoes.get(timeout=timeout_s)
    return None
