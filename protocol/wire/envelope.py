"""Signed message envelopes. The Ed25519 signature covers the topic, the sender, its (boot, sequence) and the body.

Layout: 64 signature bytes, then one msgpack map {1: wire version, 2: message type, 3: sender, 4: boot, 5: sequence,
6: wall clock in ms, 7: body map}. The signed bytes are

    "bitfleet/1" · u16 length of the topic · topic · the msgpack map as sent

so a broker can neither alter a message nor move it to another topic.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final

import msgpack

from bitfleet.protocol.errors import Forged, Incomplete, Malformed, Refusal, RemoteProtocolError, Replayed, Unsupported
from bitfleet.protocol.wire.messages import GUARDED_BY_SESSION, NUMBERS, TYPES, Message
from bitfleet.protocol.wire.schema import Int, Text, from_map, key, to_map, unpack_map
from bitfleet.protocol.wire.signing import SIGNATURE_BYTES, SigningKey, VerifyKey, length_prefixed

WIRE_VERSION: Final = 1
DOMAIN: Final = b"bitfleet/1"
AGGREGATOR: Final = "aggregator"
"""The aggregator's sender name. Devices may not use it."""


@dataclass(frozen=True, slots=True, order=True)
class Stamp:
    """A sender's logical clock: `boot` increases with every start, `sequence` with every message."""

    boot: int
    sequence: int


@dataclass(frozen=True, slots=True)
class Head:
    """The envelope's header."""

    version: int = key(1, Int(0, 255))
    type: int = key(2, Int(0, 255))
    sender: str = key(3, Text(64))
    boot: int = key(4, Int(0, 1 << 62))
    sequence: int = key(5, Int(0, 1 << 62))
    time_ms: int = key(6, Int(0, 1 << 62))


_BODY = 7


@dataclass(frozen=True, slots=True)
class Envelope:
    """An opened envelope. `time_ms` is the sender's wall clock, for display only (BF-018)."""

    sender: str
    stamp: Stamp
    time_ms: int
    message: Message


def seal(message: Message, *, topic: str, sender: str, stamp: Stamp, time_ms: int, key: SigningKey) -> bytes:
    """Encode `message` and sign it for `topic`.

    Raises:
        LocalProtocolError: a field of the message is out of bounds.
    """
    head = Head(WIRE_VERSION, NUMBERS[type(message)], sender, stamp.boot, stamp.sequence, time_ms)
    content = msgpack.packb(to_map(head) | {_BODY: to_map(message)})
    return key.sign(_signed(topic, content)) + content


def open_envelope(data: bytes, *, topic: str, key_of: Callable[[str], VerifyKey | None]) -> Envelope:
    """Check and open an envelope.

    Args:
        data: as received.
        topic: where it was received.
        key_of: returns a sender's public key, or None if the sender is unknown.

    Raises:
        RemoteProtocolError: too short, malformed, of an unknown version, type or sender, or forged.
    """
    if len(data) <= SIGNATURE_BYTES:
        raise Incomplete(f"envelope of {len(data)} bytes: expected more than {SIGNATURE_BYTES}")
    signature = data[:SIGNATURE_BYTES]
    content = data[SIGNATURE_BYTES:]
    values = unpack_map(content)
    head = from_map(Head, values)
    if head.version != WIRE_VERSION:
        raise Unsupported(f"wire version {head.version}: this side speaks {WIRE_VERSION}")
    verify_key = key_of(head.sender)
    if verify_key is None:
        raise Forged(f"sender {head.sender!r} is not known here", Refusal.UNKNOWN_DEVICE)
    verify_key.verify(signature, _signed(topic, content))
    return Envelope(head.sender, Stamp(head.boot, head.sequence), head.time_ms, _message(head.type, values))


def only(sender: str, key: VerifyKey | None) -> Callable[[str], VerifyKey | None]:
    """Return a `key_of` function for a topic with a single sender. It raises for any other sender (BF-003)."""

    def key_of(name: str) -> VerifyKey | None:
        if name != sender:
            raise RemoteProtocolError(f"sender {name!r} on a topic of {sender!r}", Refusal.FOREIGN_DEVICE)
        return key

    return key_of


def _message(number: int, values: dict[Any, Any]) -> Message:
    cls = TYPES.get(number)
    body = values.get(_BODY)
    if cls is None:
        raise Unsupported(f"message type {number}: this side knows {sorted(TYPES)}")
    if not isinstance(body, dict):
        raise Malformed(f"body of message type {number}: expected a map, got {type(body).__name__}")
    message: Message = from_map(cls, body)
    return message


def _signed(topic: str, content: bytes) -> bytes:
    return DOMAIN + length_prefixed(topic) + content


# --- Replay protection ---
# A sender's stamps must strictly increase within each message type. Types are tracked separately because a broker
# preserves order only within a topic. Retained messages and wills are exempt: they are redelivered by design, and the
# newest `session` wins.

Seen = Mapping[int, Stamp]
"""The newest stamp of one sender by message type number."""

NOTHING_SEEN: Final[Seen] = {}


def admit(seen: Seen, envelope: Envelope) -> Seen:
    """Return `seen`, updated with the stamp of `envelope`.

    Raises:
        Replayed: its stamp is not above the newest one of its type.
    """
    cls = type(envelope.message)
    stamp = envelope.stamp
    number = NUMBERS[cls]
    newest = seen.get(number)
    if cls in GUARDED_BY_SESSION:
        return seen
    if newest is not None and stamp <= newest:
        raise Replayed(
            f"{cls.__name__} of {envelope.sender} at boot {stamp.boot}, sequence {stamp.sequence}:"
            f" expected above boot {newest.boot}, sequence {newest.sequence}"
        )
    return {**seen, number: stamp}
