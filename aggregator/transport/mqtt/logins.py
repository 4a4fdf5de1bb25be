"""The logins of the aggregator's own broker in a fleet without TLS, and the topics that each may use.

aggregator    every topic
a device      its own topics, as with a certificate (`protocol/wire/topics.py`)
_guest        every topic except those of the wire protocol: for Home Assistant, cameras and smart plugs

Passwords are derived from the aggregator's key, so they need no storage, and a restored fleet has the same ones.
"""

import hmac
from base64 import b64encode
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from hashlib import sha512
from pathlib import Path
from typing import Final

from paho.mqtt.client import topic_matches_sub

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.wire.envelope import AGGREGATOR
from bitfleet.protocol.wire.signing import SigningKey
from bitfleet.protocol.wire.topics import DEVICE_RIGHTS, Act

GUEST: Final = "_guest"
"""Not a valid device id, so no device can have this name."""
PASSWORDS: Final = "passwords"
PASSWORD_BYTES: Final = 16
SALT_BYTES: Final = 12
"""The only length that Mosquitto 2.0 reads."""


@dataclass(frozen=True, slots=True)
class Login:
    """A user of the broker."""

    user: str
    password: str = field(repr=False)

    @property
    def line(self) -> str:
        """Its line in Mosquitto's password file. The password cannot be guessed, so a fast hash is enough."""
        salt = sha512(self.user.encode()).digest()[:SALT_BYTES]
        digest = sha512(self.password.encode() + salt).digest()
        return f"{self.user}:$6${b64encode(salt).decode()}${b64encode(digest).decode()}\n"


def protocol_topics(root: str) -> list[str]:
    """Return filters for all topics that devices send or receive on."""
    return sorted({f"{root}/{right.levels[0]}/#" for right in DEVICE_RIGHTS})


def may_use_topic(user: str, act: Act, topic: str, root: str) -> bool:
    """Whether a user may publish to a topic, or receive from it, in the fleet whose topics are under `root`."""
    if user == AGGREGATOR:
        return True
    if user == GUEST:
        return not any(topic_matches_sub(closed, topic) for closed in protocol_topics(root))
    return any(right.act is act and topic_matches_sub(right.filter(root, user), topic) for right in DEVICE_RIGHTS)


class Logins:
    """Keeps the broker's password file. Only one thread may change it.

    Args:
        folder: the broker's folder, which is created if it does not exist.
        key: the aggregator's key.
        root: the root of the fleet's topics.
        members: the public keys of the devices that may connect, by name.
    """

    def __init__(self, folder: Path, key: SigningKey, root: str, members: Mapping[str, bytes]) -> None:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.file = folder / PASSWORDS
        self.root = root
        self._key = key
        self._listeners: list[Callable[[], None]] = []
        self.aggregator = self._derive(AGGREGATOR)
        self.guest = self._derive(GUEST)
        devices = [self._derive(name, public_key) for name, public_key in members.items()]
        self._lines = {login.user: login.line for login in (self.aggregator, self.guest, *devices)}
        self._store()

    def listen(self, changed: Callable[[], None]) -> None:
        """Call `changed` whenever the file changes."""
        self._listeners.append(changed)

    def admit(self, device: str, public_key: bytes) -> Login:
        """Return a member's login, and add it to the file if it is new."""
        login = self._derive(device, public_key)
        stored_line = self._lines.get(device)
        self._lines[device] = login.line
        if self._is_stored and stored_line is None:
            self._store(added=login.line)
        elif not self._is_stored or stored_line != login.line:
            self._store()
        return login

    def revoke(self, *devices: str) -> None:
        """Remove the logins of these devices."""
        for device in devices:
            self._lines.pop(device, None)
        self._store()

    def _derive(self, user: str, public_key: bytes = b"") -> Login:
        """A device that takes over a name has another key, and so another password."""
        secret = hmac.digest(self._key.raw, f"bitfleet/1 broker login/{user}/".encode() + public_key, "sha256")
        return Login(user, secret[:PASSWORD_BYTES].hex())

    def _store(self, added: str = "") -> None:
        """Write the file, or only append the line that was `added`, which keeps joining fast in a large fleet."""
        self._is_stored = False  # if writing fails, the next change writes the whole file
        if added:
            with self.file.open("a", encoding="ascii") as stream:
                stream.write(added)
        else:
            write_atomic(self.file, "".join(self._lines.values()).encode())
        self._is_stored = True
        for changed in self._listeners:
            changed()
