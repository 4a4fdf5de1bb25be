"""What may follow a score: how the device has grouped the pictures that count (BF-243).

Layout: the kind as a byte, the number of groups as a little-endian uint32, and one bit for each class.
"""

import struct
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from bitfleet.protocol.classifier.held_out import Score, decode_score, encode_score
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.messages import MAX_CLASSES, HeldBack

_KINDS: Final = ("", HeldBack.DAYS.value, HeldBack.OBJECTS.value, HeldBack.COPIES.value)
_START: Final = struct.Struct("<BI")
_SCORE_BYTES: Final = len(encode_score(Score()))


@dataclass(frozen=True, slots=True)
class Grouping:
    """`held_back` and `groups` are as in `Birth`. Bit n of `class_bits` is set if a picture of class n counts."""

    held_back: str
    groups: int
    class_bits: int


def class_bits(labels: Iterable[int]) -> int:
    return sum(1 << label for label in set(labels) if label < MAX_CLASSES)


def encode(grouping: Grouping) -> bytes:
    bits = grouping.class_bits
    start = _START.pack(_KINDS.index(grouping.held_back), grouping.groups)
    return start + bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def decode_with_score(data: bytes) -> tuple[Score, Grouping | None]:
    """Read a score, and its grouping if it has one. Raises RemoteProtocolError for any other bytes."""
    score = decode_score(data[:_SCORE_BYTES])
    rest = data[_SCORE_BYTES:]
    if not rest:
        return score, None
    if len(rest) < _START.size:
        raise Malformed(f"{len(rest)} bytes after a score: expected none, or at least {_START.size}")
    kind, groups = _START.unpack_from(rest)
    bits = int.from_bytes(rest[_START.size :], "little")
    if kind >= len(_KINDS) or bits.bit_length() > MAX_CLASSES or max(groups, bits.bit_count()) > score.pictures:
        raise Malformed(f"impossible grouping of {score.pictures} pictures")
    return score, Grouping(_KINDS[kind], groups, bits)
