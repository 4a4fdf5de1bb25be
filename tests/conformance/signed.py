"""A second verifier of signed data, written from protocol/SPEC.md and RFC 8032 alone.

Like `independent.py`, it uses only Python's standard library and the simplest possible code. It only verifies
signatures. To create them, use a library that runs in constant time.
"""

import struct
from hashlib import sha256, sha512
from typing import Any

from independent import Bytes, msgpack

Point = tuple[int, int]

FIELD = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
CURVE = -121665 * pow(121666, -1, FIELD) % FIELD


def point(data: bytes) -> Point | None:
    """Decode a point from its 32 bytes (RFC 8032, 5.1.3). Returns None if it is not on the curve."""
    odd, y = divmod(int.from_bytes(data, "little"), 2**255)
    square = (y * y - 1) * pow(CURVE * y * y + 1, -1, FIELD) % FIELD
    x = pow(square, (FIELD + 3) // 8, FIELD)
    if x * x % FIELD != square:
        x = x * pow(2, (FIELD - 1) // 4, FIELD) % FIELD
    if x * x % FIELD != square:
        return None
    return (x if x % 2 == odd else FIELD - x), y


def added(one: Point, two: Point) -> Point:
    (x1, y1), (x2, y2) = one, two
    product = CURVE * x1 * x2 * y1 * y2 % FIELD
    inverse = pow(1 - product * product, -1, FIELD)  # one inversion for both denominators, 1 ± product
    return (x1 * y2 + x2 * y1) * (1 - product) * inverse % FIELD, (y1 * y2 + x1 * x2) * (1 + product) * inverse % FIELD


def times(number: int, place: Point) -> Point:
    result = (0, 1)
    while number:
        if number % 2:
            result = added(result, place)
        place, number = added(place, place), number // 2
    return result


BASE = point((4 * pow(5, -1, FIELD) % FIELD).to_bytes(32, "little"))


def is_signed(public_key: bytes, signature: bytes, data: bytes) -> bool:
    """Whether a signature is valid (RFC 8032, 5.1.7)."""
    commitment, key, scalar = point(signature[:32]), point(public_key), int.from_bytes(signature[32:], "little")
    if BASE is None or commitment is None or key is None or scalar >= ORDER:
        return False
    challenge = int.from_bytes(sha512(signature[:32] + public_key + data).digest(), "little") % ORDER
    return times(scalar, BASE) == added(commitment, times(challenge, key))


def envelope(data: bytes, topic: str, public_key: bytes) -> dict[int, Any] | None:
    """The map in an envelope (BF-010), if it was signed for this topic (BF-011)."""
    name = topic.encode()
    signed = b"bitfleet/1" + struct.pack("<H", len(name)) + name + data[64:]
    if not is_signed(public_key, data[:64], signed):
        return None
    source = Bytes(data[64:])
    values = msgpack(source)
    source.end()
    return values


def is_release(digest: bytes, signature: bytes, release_key: bytes) -> bool:
    """Whether the bundle with this SHA-256 is a release (BF-084)."""
    return is_signed(release_key, signature, b"bitfleet/1 agent" + digest)


def is_join(device: str, secret: str, request: bytes, signature: bytes, device_key: bytes) -> bool:
    """Whether this is a valid join request, with or without a token and a certificate request (BF-104)."""
    name = device.encode()
    signed = b"bitfleet/1 join" + len(name).to_bytes(2, "little") + name + sha256(secret.encode()).digest() + request
    return is_signed(device_key, signature, signed)
