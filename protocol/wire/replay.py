"""Replay protection for signed messages.

A sender's stamps must strictly increase within each message type. Types are tracked separately because a broker
preserves order only within a topic. Retained messages and wills are exempt: they are redelivered by design, and the
newest `session` wins.
"""

from collections.abc import Mapping
from typing import Final

from bitfleet.protocol.errors import Replayed
from bitfleet.protocol.wire.envelope import Envelope, Stamp
from bitfleet.protocol.wire.messages import GUARDED_BY_SESSION, NUMBERS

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
