"""A broker in pure Python for machines without Mosquitto: amqtt, MQTT 3.1.1, all in memory.

The aggregator runs it as a child process, which reads the password file again on SIGHUP, as Mosquitto does.
Everything is forgotten when it stops. Aggregator and devices repeat what matters on every connect (SPEC.md, BF-020),
so a restart costs time and loses nothing.

amqtt 0.12 has faults that affect a fleet; `FleetBroker` corrects these four and nothing else:

1. A client that connects is sent the retained messages of all clients' subscriptions; and if another client subscribes
   in the meantime, "dictionary changed size during iteration" leaves it hanging.
2. Keep-alive is not enforced: a device that lost its power stays online forever, and its will is never published.
3. When a client takes over its own kept session, the end of the old connection marks the new one disconnected.
4. Kept sessions are thrown away after a second, unless a plugin says that their clients are not anonymous.

Not fixed: a message in flight to a client that disconnects at that moment is lost despite QoS 1, and so is one
that is not acknowledged within 5 s. The protocol does not rely on the broker for delivery (BF-024, BF-025).
"""

import argparse
import asyncio
import logging
import signal
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from amqtt.adapters import BufferReader
from amqtt.broker import Broker
from amqtt.errors import MQTTError
from amqtt.mqtt.connack import NOT_AUTHORIZED, ConnackPacket
from amqtt.mqtt.connect import ConnectPacket
from amqtt.mqtt.packet import MQTTFixedHeader
from amqtt.plugins.base import BaseAuthPlugin

from bitfleet.aggregator.transport.mqtt.logins import Login, may_use_topic
from bitfleet.common.text import OneLine
from bitfleet.protocol.wire.topics import Act

SESSION_EXPIRY_S: Final = 24 * 3600
KEEP_ALIVE_GRACE_S: Final = 15
"""Added to a client's keep-alive before it is considered dead: half of the 30 s that our clients use."""
PROTOCOL_LEVEL: Final = 4
"""MQTT 3.1.1."""
MAX_CONNECT_BYTES: Final = 128 * 1024
"""Fits the largest will, and limits what a client without a login can make the broker buffer."""

LAST_WORDS_S: Final = 0.2
"""Time to forward the aggregator's last message, sent just before SIGTERM: amqtt acknowledges before forwarding."""


class KeepSessions(BaseAuthPlugin):  # type: ignore[misc]
    """Keeps the sessions of all clients (fault 4). `GuardedBroker` has already checked their logins."""

    async def authenticate(self, *, session: Any) -> bool:
        session.is_anonymous = False
        return True

    @dataclass
    class Config:
        """amqtt requires every plugin to have this class."""


class FleetBroker(Broker):  # type: ignore[misc]
    """amqtt's broker, with private methods overridden to fix the faults listed above."""

    def __init__(self, config: dict[str, Any]) -> None:
        super().__init__(config)
        self._subscriptions = _SafeToIterate()

    async def _publish_retained_messages_for_subscription(self, subscription: tuple[str, int], session: Any) -> None:
        subscribers = self._subscriptions.get(subscription[0], ())
        if any(subscriber.client_id == session.client_id for subscriber, _ in subscribers):
            await super()._publish_retained_messages_for_subscription(subscription, session)

    async def _initialize_client_session(self, *arguments: Any) -> Any:
        handler, session = await super()._initialize_client_session(*arguments)
        handler.handle_read_timeout = lambda: _disconnect(handler)
        return handler, session

    async def _client_message_loop(self, client_session: Any, handler: Any) -> None:
        if not client_session.transitions.is_connected():
            client_session.transitions.connect()  # the old connection ended after the new one was accepted (fault 3)
        await super()._client_message_loop(client_session, handler)

    async def _handle_disconnect(self, client_session: Any, handler: Any, disconnect_waiter: Any) -> None:
        if self._get_handler(client_session) is handler:
            await super()._handle_disconnect(client_session, handler, disconnect_waiter)
        else:
            await self._stop_handler(handler)


class GuardedBroker(FleetBroker):
    """Accepts only the logins in a password file, each on its own topics.

    amqtt's plugins cannot do this. They are asked for a login only after the client has taken over the session that it
    names, and are not asked about wills or retained messages.
    """

    def __init__(self, config: dict[str, Any], passwords: Path, root: str) -> None:
        super().__init__(config)
        self._passwords = passwords
        self._root = root
        self._lines = set[str]()

    def read_passwords(self) -> None:
        """Read the password file, and disconnect the clients that are not in it."""
        self._lines = set(self._passwords.read_text(encoding="ascii").splitlines(keepends=True))
        for session, handler in self._sessions.values():
            if not self._has_login(session):
                _disconnect(handler)

    def _has_login(self, client: Any) -> bool:
        """`client` is a session or a CONNECT packet."""
        return Login(client.username or "", client.password or "").line in self._lines

    def _may(self, client: Any, act: Act, topic: str) -> bool:
        return self._has_login(client) and may_use_topic(client.username, act, topic, self._root)

    async def _initialize_client_session(self, reader: Any, writer: Any, *address: Any) -> Any:
        packet = await _read_packet(reader)
        connect = await ConnectPacket.from_stream(BufferReader(packet))
        if connect.proto_level == PROTOCOL_LEVEL:  # amqtt rejects the others
            await self._admit(connect, writer)
        handler, session = await super()._initialize_client_session(BufferReader(packet), writer, *address)
        session.will_flag = connect.will_flag and self._may(connect, Act.PUBLISH, connect.will_topic)
        deliver = handler.mqtt_publish

        async def deliver_if_allowed(topic: str, *arguments: Any, **named: Any) -> None:
            if self._may(connect, Act.SUBSCRIBE, topic):
                await deliver(topic, *arguments, **named)

        handler.mqtt_publish = deliver_if_allowed
        return handler, session

    async def _admit(self, connect: Any, writer: Any) -> None:
        """Reject a client without a login. If its client id has another user's session, end that session."""
        if not self._has_login(connect):
            await ConnackPacket.build(0, NOT_AUTHORIZED).to_stream(writer)
            await writer.close()
            raise MQTTError("not authorized")
        session, handler = self._sessions.get(connect.client_id, (None, None))
        if session is not None and (session.username, session.password) != (connect.username, connect.password):
            _disconnect(handler)
            await self._delete_session(connect.client_id)

    async def _topic_filtering(self, session: Any, topic: str, action: Any) -> bool:
        """As in Mosquitto, any subscription is granted, and each message is checked when it is delivered."""
        return action.name != Act.PUBLISH.name or self._may(session, Act.PUBLISH, topic)


async def _read_packet(reader: Any) -> bytes:
    header = await MQTTFixedHeader.from_stream(reader)
    if header is None or header.remaining_length > MAX_CONNECT_BYTES:
        raise MQTTError("expected a CONNECT packet")
    return bytes(header.to_bytes() + await reader.read(header.remaining_length))


def _disconnect(handler: Any) -> "asyncio.Future[None]":
    return asyncio.ensure_future(handler.handle_connection_closed())


class _SafeToIterate(dict[str, Any]):
    """A dictionary that can be modified during iteration (fault 1)."""

    def __iter__(self) -> Iterator[str]:
        return iter(list(super().__iter__()))


def configuration(host: str, port: int) -> dict[str, Any]:
    """Configure amqtt with one listener, and none of its own plugins."""
    bind = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
    return {
        "listeners": {"default": {"type": "tcp", "bind": bind}},
        "timeout_disconnect_delay": KEEP_ALIVE_GRACE_S,
        "session_expiry_interval": SESSION_EXPIRY_S,
        "plugins": {"bitfleet.aggregator.transport.mqtt.embedded.KeepSessions": {}},
    }


async def serve(host: str, port: int, passwords: Path, root: str) -> None:
    broker = GuardedBroker(configuration(host, port), passwords, root)
    stopping = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stopping.set)
    asyncio.get_running_loop().add_signal_handler(signal.SIGHUP, broker.read_passwords)
    broker.read_passwords()
    await broker.start()
    await stopping.wait()
    await asyncio.sleep(LAST_WORDS_S)


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m bitfleet.aggregator.transport.mqtt.embedded", description="A small MQTT broker."
    )
    parser.add_argument("--host", default="127.0.0.1", help="address to listen on (default: %(default)s)")
    parser.add_argument("--port", type=int, default=1883, help="port to listen on (default: %(default)s)")
    parser.add_argument("--passwords", type=Path, required=True, help="file with the logins")
    parser.add_argument("--root", required=True, help="root of the fleet's topics")
    arguments = parser.parse_args()
    handler = logging.StreamHandler()
    handler.setFormatter(OneLine("%(asctime)s %(name)s: %(message)s"))
    logging.basicConfig(level=logging.ERROR, handlers=[handler])
    logging.getLogger("transitions").setLevel(logging.CRITICAL)  # it logs every rejected transition as an error
    asyncio.run(serve(arguments.host, arguments.port, arguments.passwords, arguments.root))


if __name__ == "__main__":
    main()
