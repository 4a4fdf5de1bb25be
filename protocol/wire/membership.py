"""How a device and its aggregator find and recognize each other: join tokens, proofs, beacons and rosters."""

import base64
import re
from dataclasses import dataclass
from hashlib import sha256
from typing import Final, Self

from bitfleet.protocol.errors import Forged, LocalProtocolError, Malformed, ProtocolError
from bitfleet.protocol.wire.signing import KEY_BYTES, SIGNATURE_BYTES, SigningKey, VerifyKey, length_prefixed
from bitfleet.protocol.wire.topics import check_name

# --- Join tokens, and the bytes that a device signs when it joins ---
# A token is `bf1.<secret>.<fingerprint>` if the fleet has an authority, otherwise just the secret. The fingerprint is
# the SHA-256 of the authority's certificate (DER) in base64url without padding, so the token alone establishes trust.

TOKEN_MARK: Final = "bf1"  # noqa: S105 (a prefix)
PROOF: Final = b"bitfleet/1 certificate"
JOIN: Final = b"bitfleet/1 join"


def fingerprint(certificate: bytes) -> str:
    """Return the 43-character fingerprint of a DER certificate."""
    return base64.urlsafe_b64encode(sha256(certificate).digest()).rstrip(b"=").decode()


def join_token(secret: str, authority: str) -> str:
    """Combine a secret with the authority's fingerprint, if there is one."""
    return f"{TOKEN_MARK}.{secret}.{authority}" if authority else secret


def split_token(token: str) -> tuple[str, str]:
    """Split a token into its secret and its fingerprint, which may be empty."""
    match token.split("."):
        case [mark, secret, authority] if mark == TOKEN_MARK:
            return secret, authority
    return token, ""


def proof_bytes(device: str, request: bytes) -> bytes:
    """Return the bytes that a device signs with its Ed25519 key to ask for a certificate.

    Without this proof, anyone who knew a device's public key could obtain a certificate in its name.

    Args:
        device: its name.
        request: the certificate signing request in DER.
    """
    return PROOF + length_prefixed(device) + request


def join_bytes(device: str, secret: str, request: bytes = b"") -> bytes:
    """Return the bytes that a device signs with its Ed25519 key to join, or to ask for its certificate or its broker.

    The signature is bound to the token, so one aggregator cannot replay it to another.

    Args:
        device: its name.
        secret: the secret of its join token; empty for none.
        request: the certificate signing request in DER; empty for none.
    """
    return JOIN + length_prefixed(device) + sha256(secret.encode()).digest() + request


# --- Kinds of token ---
# Tell join tokens from user tokens by their format, so that neither is sent to the wrong place.
#
# A join token lets a device join the fleet. A user's or administrator's token grants access to the HTTP API.

_USER_TOKEN: Final = re.compile(r"[A-Za-z0-9_-]{43}")
"""32 random bytes in base64url; the secret of a join token has 24."""
_JOIN_SECRET: Final = re.compile(r"[A-Za-z0-9_-]{32}")


def is_user_token(token: str) -> bool:
    """Whether this looks like an HTTP API token, which must never be sent in place of a join token."""
    return _USER_TOKEN.fullmatch(token) is not None


def is_join_token(token: str) -> bool:
    """Whether this is a join token of a fleet with TLS. Without TLS, join tokens have no prefix to recognize."""
    return token.startswith(f"{TOKEN_MARK}.")


def may_be_plain_join_token(token: str) -> bool:
    """Whether this has the length of a join token without TLS. An admin token that the user chose may have it too."""
    return _JOIN_SECRET.fullmatch(token) is not None


def is_placeholder(token: str) -> bool:
    """Whether this is what the manual writes in place of a token, such as TOKEN, <token> or bf1.…."""
    return re.sub(r"[\W_]", "", token).lower() in {"", "token", "jointoken", "yourtoken", TOKEN_MARK}


# --- Signed beacons (BF-150), and proof of the aggregator's key (BF-151) ---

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


# --- Rosters ---
# People copy a device's name and public key from one machine to another, as a line of text:
#
#     pi-hall 3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c


@dataclass(frozen=True, slots=True)
class Identity:
    """`key` is the Ed25519 key that the device joined with."""

    name: str
    key: bytes

    def __str__(self) -> str:
        return f"{self.name} {self.key.hex()}"

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse a name followed by 64 hexadecimal digits, or raise LocalProtocolError."""
        try:
            name, digits = text.split()
            return cls(check_name(name, "device"), VerifyKey(bytes.fromhex(digits)).raw)
        except (ValueError, ProtocolError) as error:
            raise LocalProtocolError(
                f"{text[:100]!r}: expected a device's name and its public key of 64 hex digits"
            ) from error


def read_roster(text: str) -> dict[str, bytes]:
    """Parse one identity per line into keys by name. `#` starts a comment. A bad line raises LocalProtocolError."""
    found = dict[str, bytes]()
    for number, line in enumerate(text.splitlines(), 1):
        if plain := line.partition("#")[0].strip():
            try:
                device = Identity.parse(plain)
            except LocalProtocolError as error:
                raise LocalProtocolError(f"line {number}: {error}") from error
            found[device.name] = device.key
    return found
