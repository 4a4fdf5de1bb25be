"""What a device reports about each change of the model file that it runs (BF-310)."""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from bitfleet.protocol.wire.schema import Blob, Int, Real, Text, key

MAX_INSTALLATIONS: Final = 10
"""How many changes a device remembers. Each adds about 110 bytes to the first birth messages of a connection."""
MAX_AGE_S: Final = 1e9


class Cause(StrEnum):
    """Why a device has changed its file. Wire format, and the API has the values: only add."""

    FIRST = "first"
    NEW_VERSION = "new-version"
    NEW_RUNG = "new-rung"
    PINNED = "pinned"
    ADAPTED = "adapted"
    ROLLED_BACK = "rolled-back"
    DAMAGED = "damaged"
    FOUND = "found"
    # Only the aggregator concludes the following.
    REPORTED = "reported"
    REMOVED = "removed"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class Installed:
    """A change of the device's file, `age_s` before the message was sent.

    Attributes:
        number: one more than that of the change before.
        cause: a `Cause`; more values may be added.
        digest: that of the offered file; empty if the device was left without a model.
        own_digest: that of the file with the device's own classifier (BF-281); empty if it cannot be written.
    """

    number: int = key(1, Int(1, 1 << 40))
    age_s: float = key(2, Real(0, MAX_AGE_S))
    cause: str = key(3, Text(16))
    version: int = key(4, Int(0, 1 << 31))
    precision: str = key(5, Text(16))
    digest: bytes = key(6, Blob(32))
    own_digest: bytes = key(7, Blob(32))
