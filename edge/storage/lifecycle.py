"""The agent's states and the legal transitions between them.

    UNPROVISIONED → JOINING → PENDING → IDLE
    IDLE → DOWNLOADING → TRAINING → ENCODING → UPLOADING → AWAIT_RECEIPT → IDLE
    IDLE → UPDATING → IDLE
    IDLE → JOINING, when a member is to join another fleet

A restart always continues in IDLE and finds its work in the journal and the outbox.
"""

from collections.abc import Mapping
from enum import StrEnum
from typing import Final

from bitfleet.protocol.wire.messages import Status


class Lifecycle(StrEnum):
    """The state of an agent, sent in telemetry by value."""

    UNPROVISIONED = "unprovisioned"
    JOINING = "joining"
    PENDING = "pending"
    IDLE = "idle"
    DOWNLOADING = "downloading"
    TRAINING = "training"
    ENCODING = "encoding"
    UPLOADING = "uploading"
    AWAIT_RECEIPT = "await-receipt"
    SLEEPING = "sleeping"
    THROTTLED = "throttled"
    SAFE_MODE = "safe-mode"
    UPDATING = "updating"
    REVOKED = "revoked"


_L = Lifecycle

MOVES: Final[Mapping[Lifecycle, frozenset[Lifecycle]]] = {
    _L.UNPROVISIONED: frozenset({_L.JOINING}),
    # A rejected device returns to its previous state.
    _L.JOINING: frozenset({_L.PENDING, _L.IDLE, _L.UNPROVISIONED, _L.REVOKED}),
    _L.PENDING: frozenset({_L.JOINING, _L.IDLE}),
    _L.IDLE: frozenset(
        {_L.DOWNLOADING, _L.UPLOADING, _L.SLEEPING, _L.THROTTLED, _L.SAFE_MODE, _L.UPDATING, _L.REVOKED, _L.JOINING}
    ),
    # Installing a model goes DOWNLOADING → IDLE. A failed task is declined and also ends in IDLE.
    _L.DOWNLOADING: frozenset({_L.TRAINING, _L.IDLE, _L.REVOKED}),
    _L.TRAINING: frozenset({_L.ENCODING, _L.IDLE, _L.REVOKED}),
    _L.ENCODING: frozenset({_L.UPLOADING, _L.IDLE, _L.REVOKED}),
    _L.UPLOADING: frozenset({_L.AWAIT_RECEIPT, _L.IDLE, _L.REVOKED}),
    # Chunks are missing: AWAIT_RECEIPT → UPLOADING.
    _L.AWAIT_RECEIPT: frozenset({_L.UPLOADING, _L.IDLE, _L.REVOKED}),
    _L.SLEEPING: frozenset({_L.IDLE, _L.REVOKED}),
    _L.THROTTLED: frozenset({_L.IDLE, _L.REVOKED}),
    # An agent update may fix the crashes.
    _L.SAFE_MODE: frozenset({_L.IDLE, _L.UPDATING, _L.REVOKED}),
    _L.UPDATING: frozenset({_L.IDLE, _L.REVOKED}),
    _L.REVOKED: frozenset({_L.JOINING}),
}

MEMBER: Final = frozenset(Lifecycle) - {_L.UNPROVISIONED, _L.JOINING, _L.PENDING, _L.REVOKED}
"""States of a device that belongs to a fleet; after a restart each continues in IDLE."""

GATED: Final[Mapping[Lifecycle, Status]] = {
    _L.SLEEPING: Status.SLEEPING,
    _L.THROTTLED: Status.THROTTLED,
    _L.SAFE_MODE: Status.SAFE_MODE,
}
"""States in which no task is accepted, and the status sent to the aggregator; in all others a device is online."""


class IllegalMove(Exception):
    """A bug: the transition is not in `MOVES`."""


def check_move(old: Lifecycle, new: Lifecycle) -> None:
    """Raise IllegalMove unless the table has `old` → `new`."""
    if new not in MOVES[old]:
        raise IllegalMove(f"lifecycle {old} → {new}: expected one of {sorted(MOVES[old])}")
