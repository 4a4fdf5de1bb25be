"""Variable-length integers (LEB128): seven bits per byte, lowest first, with the top bit set if more bytes follow."""

from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.reader import Reader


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
