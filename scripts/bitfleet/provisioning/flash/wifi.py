"""The Wi-Fi that a board joins, in the formats of the systems that read it."""

import re
from dataclasses import dataclass
from hashlib import pbkdf2_hmac
from string import hexdigits
from typing import Final
from unicodedata import category

from bitfleet.provisioning.flash import FlashError

FILE: Final = "bitfleet-wifi.conf"
"""This file stays on the reference image's boot partition until the next boot imports it."""

LONGEST_NAME: Final = 32
"""The maximum length of an SSID in bytes (IEEE 802.11)."""
NOT_IN_A_NAME: Final = frozenset({"Cc", "Cs", "Zl", "Zp"})
"""Categories of control characters and line breaks, which YAML reads as something else."""
KEY_DIGITS: Final = 64
"""A WPA key has 256 bits. A password is at least one character shorter, so the two cannot be confused."""


@dataclass(frozen=True)
class WiFi:
    """A network to join: SSID, WPA password or key, and country, without which the radio stays off."""

    name: str
    password: str
    country: str

    def __post_init__(self) -> None:
        strange = NOT_IN_A_NAME & {category(one) for one in self.name}
        if strange or not 1 <= len(self.name.encode()) <= LONGEST_NAME:
            raise FlashError(
                f"Wi-Fi {self.name!r}: expected a name of 1 to {LONGEST_NAME} bytes without control characters"
            )
        if not 8 <= len(self.password) < KEY_DIGITS and not _is_key(self.password):
            raise FlashError(
                f"Wi-Fi {self.name}: expected a password of 8 to 63 characters,"
                f" or a key of {KEY_DIGITS} hexadecimal digits (0-9, a-f)"
            )
        if not re.fullmatch("[A-Z]{2}", self.country):
            raise FlashError(f"Wi-Fi {self.name}: country {self.country!r}: expected two letters like DE")

    @property
    def key(self) -> str:
        """The WPA key, as given or derived from the password, so that the card need not hold the password itself."""
        if _is_key(self.password):
            return self.password
        return pbkdf2_hmac("sha1", self.password.encode(), self.name.encode(), 4096, 32).hex()

    @property
    def supplicant(self) -> bytes:
        """The configuration of wpa_supplicant, with the name as hex digits, since it may hold any character."""
        network = f"\tssid={self.name.encode().hex()}\n\tpsk={self.key}\n"
        return f"country={self.country}\nnetwork={{\n{network}}}\n".encode()


def _is_key(password: str) -> bool:
    return len(password) == KEY_DIGITS and set(password) <= set(hexdigits)
