"""Split uploads into chunks, reassemble them, and track missing chunks in a bitmap.

Bit n of a bitmap is bit n mod 8 of byte ⌊n/8⌋, lowest first, and stands for chunk n. All chunks but the last have
`chunk_bytes` bytes.
"""

from collections.abc import Iterable, Iterator
from hashlib import sha256
from typing import Final

from bitfleet.protocol.errors import LocalProtocolError, Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.wire.messages import MAX_CHUNKS, MAX_PAYLOAD_BYTES

DEFAULT_CHUNK_BYTES: Final = 64 * 1024
"""Throughput is flat above 16 kB, brokers cap packets at 128 kB to 2 MB, and small pieces resume cheaply."""
UNASKED_BYTES: Final = 4 * DEFAULT_CHUNK_BYTES
"""Updates up to this size are sent right after their manifest, without waiting for a request (BF-101)."""
MIN_CHUNK_BYTES: Final = 1024
MAX_BROADCAST_BYTES: Final = 1 << 24
"""Devices assemble broadcasts in memory, and a small board has only 512 MB. Larger payloads are downloaded instead."""


def chunk_count(payload_bytes: int, chunk_bytes: int) -> int:
    """Return the number of chunks in a payload.

    Raises:
        Malformed: more than `MAX_CHUNKS`, more bytes than `MAX_PAYLOAD_BYTES`, or none.
    """
    if not 0 < payload_bytes <= MAX_PAYLOAD_BYTES or chunk_bytes <= 0:
        raise Malformed(f"{payload_bytes} bytes in chunks of {chunk_bytes}: expected 1 to {MAX_PAYLOAD_BYTES} bytes")
    count = -(-payload_bytes // chunk_bytes)
    if count > MAX_CHUNKS:
        raise Malformed(f"{count} chunks of {chunk_bytes} bytes: expected at most {MAX_CHUNKS}")
    return count


def chunk_at(payload: bytes, chunk_bytes: int, number: int) -> bytes:
    return payload[number * chunk_bytes : (number + 1) * chunk_bytes]


def to_bitmap(numbers: Iterable[int], count: int) -> bytes:
    """The bitmap of `numbers`, each below `count`."""
    bitmap = bytearray(-(-count // 8))
    for number in numbers:
        if not 0 <= number < count:
            raise LocalProtocolError(f"chunk {number}: expected 0 to {count - 1}")
        bitmap[number // 8] |= 1 << (number % 8)
    return bytes(bitmap)


def from_bitmap(bitmap: bytes, count: int) -> Iterator[int]:
    """Return the numbers set in a bitmap of `count` chunks, in ascending order.

    Raises:
        Malformed: the bitmap has the wrong length, or a bit past the last chunk.
    """
    if len(bitmap) != -(-count // 8) or (count % 8 and bitmap[-1] >> (count % 8)):
        raise Malformed(
            f"bitmap of {len(bitmap)} bytes for {count} chunks: expected {-(-count // 8)}, unused bits zero"
        )
    return (number for number in range(count) if bitmap[number // 8] >> (number % 8) & 1)


class Assembly:
    """Reassembles a payload from chunks that may arrive out of order or more than once.

    Raises:
        Malformed: the announced sizes are out of bounds.
    """

    def __init__(self, payload_bytes: int, chunk_bytes: int, digest: bytes) -> None:
        self.count = chunk_count(payload_bytes, chunk_bytes)
        self._payload_bytes = payload_bytes
        self._chunk_bytes = chunk_bytes
        self._digest = digest
        self._chunks: dict[int, bytes] = {}

    def add(self, number: int, data: bytes) -> None:
        """Store chunk `number`.

        Raises:
            Malformed: the number is out of range, or the chunk has the wrong size.
        """
        if not 0 <= number < self.count:
            raise Malformed(f"chunk {number}: expected 0 to {self.count - 1}")
        size = min(self._chunk_bytes, self._payload_bytes - number * self._chunk_bytes)
        if len(data) != size:
            raise Malformed(f"chunk {number} of {len(data)} bytes: expected {size}")
        self._chunks[number] = data

    @property
    def missing(self) -> bytes:
        """The bitmap of missing chunks."""
        return to_bitmap((n for n in range(self.count) if n not in self._chunks), self.count)

    @property
    def left(self) -> int:
        """The number of missing chunks."""
        return self.count - len(self._chunks)

    @property
    def complete(self) -> bool:
        return not self.left

    def payload(self) -> bytes:
        """Return the payload once all chunks have arrived.

        Raises:
            RemoteProtocolError: its SHA-256 differs from the announced digest. All chunks are then discarded.
        """
        whole = b"".join(self._chunks[number] for number in range(self.count))
        if sha256(whole).digest() != self._digest:
            self._chunks.clear()
            raise RemoteProtocolError("payload does not have the digest of its manifest", Refusal.WRONG_DIGEST)
        return whole
