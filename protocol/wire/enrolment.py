"""Join tokens, and the bytes that a device signs to prove its identity when it joins.

A token is `bf1.<secret>.<fingerprint>` if the fleet has an authority, otherwise just the secret. The fingerprint is the
SHA-256 of the authority's certificate (DER) in base64url without padding, so the token alone establishes trust.
"""

import base64
from hashlib import sha256
from typing import Final

from bitfleet.protocol.wire.signing import length_prefixed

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
