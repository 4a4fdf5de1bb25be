"""Relays on loopback that count what passes between agents and their aggregator.

They count the contents of TCP connections without TLS, including the headers of HTTP and MQTT.
"""

import re
import socket
import threading
from collections import Counter, defaultdict
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from socketserver import BaseRequestHandler, ThreadingTCPServer
from typing import Final, Protocol

from bench.traffic_kinds import Kind, Traffic, kinds_in
from bitfleet.protocol.errors import Incomplete
from bitfleet.protocol.wire.envelope import open_envelope
from bitfleet.protocol.wire.messages import ModelOffer, Offer
from bitfleet.protocol.wire.reader import Reader, read_varint
from bitfleet.protocol.wire.signing import VerifyKey

HOST: Final = "127.0.0.1"
_BLOCK_BYTES: Final = 1 << 16
_REQUEST: Final = re.compile(rb"[A-Z]+ /api/v1/(?:blobs/([0-9a-f]{64}))?")
_SUBJECT: Final = re.compile(r"/(?:model/[^/]+|up/[^/]+/[^/]+)/([0-9a-f]+)/")
_CONNECT: Final = 1
_PUBLISH: Final = 3
_MQTT_5: Final = 5
_MOST_PACKET_BYTES: Final = 1 << 28


@dataclass
class Tally:
    """A device's bytes by subject: a blob's digest, a task's id, or empty. `sealed` has its offers and their topic."""

    sent: Counter[str] = field(default_factory=Counter)
    received: Counter[str] = field(default_factory=Counter)
    sealed: list[tuple[str, bytes]] = field(default_factory=list)

    def add(self, subject: str, size_bytes: int, *, is_sent: bool) -> None:
        (self.sent if is_sent else self.received)[subject] += size_bytes

    def offers(self, server_key: VerifyKey) -> list[Offer | ModelOffer]:
        opened = (open_envelope(data, topic=topic, key_of=lambda _: server_key) for topic, data in self.sealed)
        return [each.message for each in opened if isinstance(each.message, Offer | ModelOffer)]


def by_kind(tallies: dict[str, Tally], server_key: VerifyKey) -> dict[str, Traffic]:
    """Sort each device's bytes. A broadcast may reach a device that had no offer, so the offers of all are read."""
    kinds = defaultdict[str, Kind](lambda: Kind.STATUS)
    for tally in tallies.values():
        for offer in tally.offers(server_key):
            kinds |= kinds_in(offer)

    def added(by_subject: Counter[str]) -> Counter[Kind]:
        return sum((Counter({kinds[subject]: size}) for subject, size in dict(by_subject).items()), Counter[Kind]())

    return {name: Traffic(added(tally.sent), added(tally.received)) for name, tally in tallies.items()}


class Listener(Protocol):
    """Hears one connection. `is_sent` means from the device."""

    def hear(self, data: bytes, *, is_sent: bool) -> None: ...


class Http:
    """A response counts for the blob of the last request."""

    def __init__(self, tally: Tally) -> None:
        self._tally = tally
        self._blob = ""

    def hear(self, data: bytes, *, is_sent: bool) -> None:
        if is_sent and (request := _REQUEST.match(data)):
            self._blob = (request[1] or b"").decode()
        self._tally.add("" if is_sent else self._blob, len(data), is_sent=is_sent)


class Mqtt:
    """A packet counts for the blob or task in its topic. The device is known by the topic of its will."""

    def __init__(self, tallies: dict[str, Tally]) -> None:
        self._tallies = tallies
        self._tally = Tally()
        self._version = 0
        self._unread = {True: b"", False: b""}

    def hear(self, data: bytes, *, is_sent: bool) -> None:
        self._unread[is_sent] += data
        with suppress(Incomplete):
            while True:
                reader = Reader(self._unread[is_sent])
                first = reader.byte("type")
                body = bytes(reader.take(read_varint(reader, _MOST_PACKET_BYTES, "length"), "packet"))
                rest = bytes(reader.rest())
                subject = self._read(first, body)
                self._tally.add(subject, len(self._unread[is_sent]) - len(rest), is_sent=is_sent)
                self._unread[is_sent] = rest

    def _read(self, first: int, body: bytes) -> str:
        """Return a packet's subject."""
        if first >> 4 == _CONNECT:
            self._version = body[len(b"\0\4MQTT")]
            self._tally = next(each for name, each in self._tallies.items() if f"/d/{name}/state".encode() in body)
        if first >> 4 != _PUBLISH:
            return ""
        reader = Reader(body)
        topic = str(reader.take(int.from_bytes(reader.take(2, "length")), "topic"), "utf-8")
        if first & 0b110:  # its QoS
            reader.take(2, "packet id")
        if self._version == _MQTT_5:
            reader.take(read_varint(reader, _MOST_PACKET_BYTES, "length"), "properties")
        if topic.endswith("/offer"):
            self._tally.sealed.append((topic, bytes(reader.rest())))
        found = _SUBJECT.search(topic)
        return found[1] if found else ""


class Relay(ThreadingTCPServer):
    """Passes connections on to the port `target`, until the end of a `with` block."""

    daemon_threads = True
    _hearing: Final = threading.Lock()

    def __init__(self, new_listener: Callable[[], Listener], target: int = 0) -> None:
        super().__init__((HOST, 0), BaseRequestHandler)
        self._new_listener = new_listener
        self.target = target
        self.address = f"{HOST}:{self.server_address[1]}"
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def server_close(self) -> None:
        self.shutdown()
        super().server_close()

    def finish_request(self, request: object, client_address: object) -> None:  # noqa: ARG002
        assert isinstance(request, socket.socket)
        listener = self._new_listener()
        with suppress(OSError), socket.create_connection((HOST, self.target)) as server:
            back = threading.Thread(target=lambda: self._pass_on(server, request, listener, is_sent=False), daemon=True)
            back.start()
            self._pass_on(request, server, listener, is_sent=True)
            back.join()

    def _pass_on(self, source: socket.socket, sink: socket.socket, listener: Listener, *, is_sent: bool) -> None:
        with suppress(OSError):
            while data := source.recv(_BLOCK_BYTES):
                with self._hearing:
                    listener.hear(data, is_sent=is_sent)
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)
