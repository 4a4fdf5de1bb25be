"""How a device finds its aggregator: signed beacons (BF-150) and proof of the aggregator's key (BF-151)."""

from typing import Final

from bitfleet.protocol.errors import Forged, Malformed
from bitfleet.protocol.wire.signing import KEY_BYTES, SIGNATURE_BYTES, SigningKey, VerifyKey

BEACON_PORT: Final = 8700
MAX_BEACON_BYTES: Final = 512
CHALLENGE_BYTES: Final = 32
_BEACON: Final = b"bitfleet/1 beacon"
_IDENTITY: Final = b"bitfleet/1 identity"


def encode_beacon(key: SigningKey, url: str) -> bytes:
    body = _BEACON + key.public.raw + url.encode("ascii")
    return key.sign(body) + body


def decode_beacon(key: VerifyKey, data: bytes) -> str:
    """The URL in a beacon. Raises RemoteProtocolError unless `key` signed it."""
    signature = data[:SIGNATURE_BYTES]
    body = data[SIGNATURE_BYTES:]
    if not body.startswith(_BEACON + key.raw):
        raise Forged("beacon: not from this device's aggregator")
    key.verify(signature, body)
    url = body[len(_BEACON) + KEY_BYTES :]
    if not url.isascii():
        raise Malformed("beacon: expected a URL in ASCII")
    return url.decode()


def prove_identity(key: SigningKey, challenge: bytes) -> bytes:
    return key.sign(_IDENTITY + challenge)


def check_identity(key: VerifyKey, challenge: bytes, signature: bytes) -> None:
    """Raises Forged unless `key` signed this challenge."""
    key.verify(signature, _IDENTITY + challenge)
