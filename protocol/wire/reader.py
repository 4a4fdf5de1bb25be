"""A cursor over received bytes that checks lengths before allocating memory, with zlib streams and varints."""

import struct
import zlib
from math import isfinite
from typing import Any, TypeVar

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.errors import Incomplete, Malformed, Refusal, Unsupported
from bitfleet.protocol.model.precision import Float32

Floats = TypeVar("Floats", bound=npt.NDArray[np.floating[Any]])


class Reader:
    """Reads fields of known size from the front of a buffer, without copying.

    Raises:
        Incomplete: fewer bytes are left than asked for.
        Malformed: a value that must be finite is not, or bytes are left over at `finish`.
    """

    def __init__(self, data: bytes | memoryview) -> None:
        self._rest = memoryview(data)

    def take(self, count: int, what: str) -> memoryview:
        """The next `count` bytes, named `what` in errors."""
        if count > len(self._rest):
            raise Incomplete(f"{what}: {count} bytes expected, {len(self._rest)} left")
        piece = self._rest[:count]
        self._rest = self._rest[count:]
        return piece

    def expect_format(self, magic: bytes, version: int, what: str) -> None:
        """Read the magic and the version byte with which `what` begins. Raises Unsupported for another version."""
        found = bytes(self.take(len(magic), "magic"))
        if found != magic:
            raise Malformed(f"magic {found.hex()}: expected {magic.hex()} for {what}")
        if (stated := self.byte("version")) != version:
            raise Unsupported(f"{what} of version {stated}: this side reads {version}")

    def peek(self, count: int) -> memoryview | None:
        """Return the next `count` bytes without consuming them, or None if fewer are left."""
        return self._rest[:count] if count <= len(self._rest) else None

    def rest(self) -> memoryview:
        """All bytes that are left, which may be none."""
        return self.take(len(self._rest), "rest")

    def byte(self, what: str) -> int:
        """The next byte as an unsigned integer."""
        return self.take(1, what)[0]

    def float(self, what: str) -> float:
        """The next little-endian float32 value, finite."""
        (value,) = struct.unpack("<f", self.take(4, what))
        if not isfinite(value):
            raise _not_finite(what)
        return value

    def floats(self, count: int, what: str) -> Float32:
        """The next `count` little-endian float32 values, all finite."""
        values_N = np.frombuffer(self.take(4 * count, what), dtype="<f4").astype(np.float32)
        return finite(values_N, what)

    def finish(self) -> None:
        """Check that every byte was used."""
        if len(self._rest):
            raise Malformed(f"{len(self._rest)} bytes left over after the last tensor")


def finite(values_N: Floats, what: str) -> Floats:
    """Return `values_N`, or raise Malformed if a value is NaN or infinite."""
    if not np.isfinite(values_N).all():
        raise _not_finite(what)
    return values_N


def _not_finite(what: str) -> Malformed:
    return Malformed(f"{what}: every value must be finite", Refusal.NOT_FINITE)


def inflate(deflated: bytes | memoryview, most_bytes: int, what: str) -> bytes:
    """Decompress one whole zlib stream. Raises Malformed, and stops early, if it has more than `most_bytes`."""
    stream = zlib.decompressobj()
    try:
        data = stream.decompress(deflated, most_bytes + 1)
    except zlib.error as error:
        raise Malformed(f"{what}: {error}") from error
    if len(data) > most_bytes or not stream.eof or stream.unused_data:
        raise Malformed(f"{what}: expected one whole zlib stream of at most {most_bytes} bytes")
    return data


def varint(number: int) -> bytes:
    """Encode a non-negative integer as LEB128: seven bits per byte, lowest first, top bit set if more follow."""
    data = bytearray()
    while number >= 0x80:
        data.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*data, number])


def read_varint(reader: Reader, limit: int, what: str) -> int:
    """Read a varint of at most `limit`. `what` names it in errors.

    Raises:
        Incomplete: the data is truncated.
        Malformed: it is above the limit, or longer than it needs to be.
    """
    number = 0
    shift = 0
    while True:
        byte = reader.byte(what)
        number |= (byte & 0x7F) << shift
        if number > limit:
            raise Malformed(f"{what}: {number} or more, expected at most {limit}")
        if byte < 0x80:
            break
        shift += 7
        if shift > 63:
            raise Malformed(f"{what}: a number of more than nine bytes")
    if byte == 0 and shift:
        raise Malformed(f"{what}: {number} is written longer than it needs to be")
    return number
