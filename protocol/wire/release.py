"""Agent releases: bundles signed with a key that the aggregator does not have (BF-084).

The signature covers `"bitfleet/1 agent"` and the bundle's SHA-256, so a device can reject a bundle before downloading
it. A compromised aggregator can at worst offer old releases, which devices reject (BF-085).
"""

import json
import re
from dataclasses import dataclass, fields
from typing import Final, Self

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


# --- `slot.json`, the file that describes an agent in a bundle or installed on a device (BF-083) ---

SLOT_FILE: Final = "slot.json"
_WORD: Final = re.compile(r"[0-9A-Za-z.+-]{1,32}", re.ASCII)
"""The pattern for versions and builds, which appear in messages and URLs."""


@dataclass(frozen=True, slots=True)
class SlotContents:
    """The contents of `slot.json`.

    Attributes:
        version: begins with numbers, such as `0.2.1`.
        architecture: `arm64`, `amd64` or `jetpack4`.
        python: the Python version its libraries were built for, such as `3.13`.
        commit: the commit it was built from.
    """

    version: str
    architecture: str
    python: str
    commit: str

    @classmethod
    def parse(cls, data: bytes) -> Self:
        """Read the file.

        Raises:
            Malformed: the file is invalid.
        """
        try:
            values = json.loads(data)
            contents = cls(*(str(values[item.name]) for item in fields(cls)))
        except (ValueError, LookupError, TypeError) as error:
            names = ", ".join(item.name for item in fields(cls))
            raise Malformed(f"{SLOT_FILE}: {error!r}; expected an object with {names}") from error
        release_order(contents.version)
        if not _WORD.fullmatch(contents.version) or not _WORD.fullmatch(contents.build):
            raise Malformed(f"{SLOT_FILE}: {contents}; expected words of at most 32 letters, digits and .+-")
        return contents

    @property
    def build(self) -> str:
        """The platform that a replacement bundle must be built for."""
        return f"{self.architecture}-{self.python}"
