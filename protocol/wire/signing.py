"""Ed25519 keys (RFC 8032), as thin wrappers around the `cryptography` package.

It takes 8 MB, and is loaded with the first key: a camera reads the agent's journal, and has no key.
"""

from importlib import import_module
from secrets import token_bytes
from typing import Final, Self

from bitfleet.protocol.errors import Forged, Malformed

SIGNATURE_BYTES: Final = 64
KEY_BYTES: Final = 32
_ED25519: Final = "cryptography.hazmat.primitives.asymmetric.ed25519"


class VerifyKey:
    """A public key of 32 bytes.

    Raises:
        Malformed: not 32 bytes.
    """

    def __init__(self, raw: bytes) -> None:
        if len(raw) != KEY_BYTES:
            raise Malformed(f"public key of {len(raw)} bytes: expected {KEY_BYTES}")
        self.raw = raw
        self._key = import_module(_ED25519).Ed25519PublicKey.from_public_bytes(raw)

    def verify(self, signature: bytes, data: bytes) -> None:
        """Check a signature.

        Raises:
            Forged: it is not this key's signature of `data`.
        """
        from cryptography.exceptions import InvalidSignature  # noqa: PLC0415

        try:
            self._key.verify(signature, data)
        except InvalidSignature as error:
            raise Forged("signature does not match the sender's key, the topic and the content") from error


class SigningKey:
    """A private key; `raw` is its 32-byte seed, to be kept at mode 0600.

    Raises:
        Malformed: not 32 bytes.
    """

    def __init__(self, raw: bytes) -> None:
        if len(raw) != KEY_BYTES:
            raise Malformed(f"private key of {len(raw)} bytes: expected {KEY_BYTES}")
        self.raw = raw
        self._key = import_module(_ED25519).Ed25519PrivateKey.from_private_bytes(raw)

    @classmethod
    def generate(cls) -> Self:
        """A new key from the operating system's randomness."""
        return cls(token_bytes(KEY_BYTES))

    @property
    def public(self) -> VerifyKey:
        return VerifyKey(self._key.public_key().public_bytes_raw())

    def sign(self, data: bytes) -> bytes:
        return self._key.sign(data)


def length_prefixed(text: str) -> bytes:
    """Encode text as UTF-8 after its uint16 length, so that signed fields cannot run into each other."""
    data = text.encode()
    return len(data).to_bytes(2, "little") + data
