"""Agent releases: bundles signed with a key that the aggregator does not have (BF-084).

The signature covers `"bitfleet/1 agent"` and the bundle's SHA-256, so a device can reject a bundle before downloading
it. A compromised aggregator can at worst offer old releases, which devices reject (BF-085).
"""

import re
from typing import Final

from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.wire.signing import SigningKey, VerifyKey

DOMAIN: Final = b"bitfleet/1 agent"
_RELEASE: Final = re.compile(r"\d{1,9}(\.\d{1,9})*", re.ASCII)


def sign_release(key: SigningKey, digest: bytes) -> bytes:
    """Sign the bundle with this SHA-256. The signature has 64 bytes."""
    return key.sign(DOMAIN + digest)


def check_release(key: VerifyKey, digest: bytes, signature: bytes) -> None:
    """Check the signature of the bundle with this SHA-256.

    Raises:
        Forged: it was not made with the release key.
    """
    key.verify(signature, DOMAIN + digest)


def release_of(version: str) -> str:
    """Return the release that a version builds on, such as `0.2.0` for `0.2.0.20270105.93012`."""
    return ".".join(version.partition("+")[0].split(".")[:3])


def release_order(version: str) -> tuple[int, ...]:
    """Return a version's leading numbers as a sort key, such as (0, 2, 1) for `0.2.1.dev3`.

    Raises:
        Malformed: the version does not start with a number.
    """
    found = _RELEASE.match(version)
    if found is None:
        raise Malformed(f"version {version[:32]!r}: expected numbers with dots, such as 0.2.1")
    return tuple(int(number) for number in found[0].split("."))
