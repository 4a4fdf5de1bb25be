"""A device's name and public key as a line of text, which people copy from one machine to another.

pi-hall 3d4017c3e843895a92b70aa74d1b7ebc9c982ccf2ec4968cc0cd55f12af4660c
"""

from dataclasses import dataclass
from typing import Self

from bitfleet.protocol.errors import LocalProtocolError, ProtocolError
from bitfleet.protocol.wire.signing import VerifyKey
from bitfleet.protocol.wire.topics import check_name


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
