"""The device's identity: its private key and its fleet membership.

    device.key                        the device's key
    membership.json, ca.crt, tls.*    the membership and its certificates
    FLEET_FOLDERS, journal            models, updates, and the agent's state

The membership needs no checksum. A damaged file either fails to parse or has a key that verifies none of the
aggregator's messages. Joining again repairs it.

A new membership is assembled in a staging folder, so the old one survives if joining fails. It is then moved into place
in steps that are safe to repeat after a restart.
"""

import json
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from bitfleet.common.files.writing import write_atomic
from bitfleet.edge.connection.mqtt import Address
from bitfleet.edge.connection.trust import FILES, FLEET
from bitfleet.edge.storage.files import FLEET_FOLDERS, MEMBERSHIP_FILE, remove
from bitfleet.edge.storage.journal import Journal, Lifecycle
from bitfleet.protocol.errors import NeedsPerson, ProtocolError
from bitfleet.protocol.wire.signing import KEY_BYTES, SigningKey, VerifyKey
from bitfleet.protocol.wire.topics import check_name

SYSTEM: Final = "system"
KEY_FILE: Final = "device.key"
STAGING: Final = "joining"


class MembershipError(NeedsPerson):
    """The key or membership cannot be used. The message names the file and says what to do."""


@dataclass(frozen=True, slots=True)
class Membership:
    """The aggregator's response to the join request, with its pinned public key in hex. Raises MembershipError.

    `broker_trust` selects the authorities trusted for the broker's certificate: `fleet` or `system`.
    """

    device: str
    fleet: str
    server_key: str
    broker: str
    broker_trust: str = SYSTEM

    @property
    def identity(self) -> str:
        """The aggregator's key, and the device's name there."""
        return f"{self.server_key}/{self.device}"

    def __post_init__(self) -> None:
        try:
            check_name(self.device, "device")
            check_name(self.fleet, "fleet")
            VerifyKey(bytes.fromhex(self.server_key))
            Address.parse(self.broker)
            if self.broker_trust not in {FLEET, SYSTEM}:
                raise ValueError(f"broker_trust = {self.broker_trust!r}: expected {FLEET} or {SYSTEM}")  # noqa: TRY301
        except (ProtocolError, ValueError, TypeError, AttributeError) as error:
            raise MembershipError(f"membership of device {self.device!r}: {error}") from error


def device_key(state_dir: Path) -> SigningKey:
    """Return the device's key, creating it on first use. A damaged key is not replaced, as it is the identity."""
    path = state_dir / KEY_FILE
    if not path.exists():
        write_atomic(path, SigningKey.generate().raw, mode=0o600)
    raw = path.read_bytes()
    if len(raw) != KEY_BYTES:
        raise MembershipError(
            f"device key {path}: {len(raw)} bytes, expected {KEY_BYTES};"
            f" restore it, or remove it and join again under another name"
        )
    return SigningKey(raw)


def load_membership(state_dir: Path) -> Membership | None:
    """The membership, None before joining. Raises MembershipError if the file is damaged."""
    path = state_dir / MEMBERSHIP_FILE
    if not path.exists():
        return None
    try:
        return Membership(**json.loads(path.read_bytes()))
    except (ValueError, TypeError, MembershipError) as error:
        raise MembershipError(f"membership file {path}: {error}; join again with a new token") from error


def save_membership(state_dir: Path, membership: Membership) -> None:
    write_atomic(state_dir / MEMBERSHIP_FILE, json.dumps(asdict(membership), indent=1).encode())


def forget_membership(state_dir: Path) -> None:
    """Remove the membership; the device's key stays."""
    remove(state_dir / MEMBERSHIP_FILE)


@contextmanager
def staging(state_dir: Path) -> Iterator[Path]:
    """An empty folder for a new membership; removed after the block unless the membership is complete."""
    folder = state_dir / STAGING
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir(mode=0o700)
    try:
        yield folder
    finally:
        if not (folder / MEMBERSHIP_FILE).exists():
            shutil.rmtree(folder, ignore_errors=True)


def commit_membership(state_dir: Path, journal: Journal) -> None:
    """Replace the device's membership with the one in the staging folder, if that is complete.

    After an OSError, the next start finishes the job.
    """
    folder = state_dir / STAGING
    new = load_membership(folder)
    if new is not None:
        if journal.record.member != new.identity:
            _remove_folders(state_dir)
            journal.start_over(journal.record.lifecycle, new.identity)
        for name in FILES:
            if (folder / name).exists():
                write_atomic(state_dir / name, (folder / name).read_bytes())
            else:
                remove(state_dir / name)
        save_membership(state_dir, new)
    shutil.rmtree(folder, ignore_errors=True)


def leave_fleet(state_dir: Path, journal: Journal, token: Path, *, new_key: bool = False) -> Membership | None:
    """Remove the membership and return it; None if there was none or it was damaged.

    Pictures, settings and measurements are kept. So is the device's key, unless `new_key` is set.
    """
    try:
        left = load_membership(state_dir)
    except MembershipError:
        left = None
    shutil.rmtree(state_dir / STAGING, ignore_errors=True)
    forget_membership(state_dir)
    _remove_folders(state_dir)
    journal.start_over(Lifecycle.UNPROVISIONED)
    for path in (token, *(state_dir / name for name in FILES), *([state_dir / KEY_FILE] if new_key else [])):
        remove(path)
    return left


def _remove_folders(state_dir: Path) -> None:
    for name in FLEET_FOLDERS:
        if (state_dir / name).exists():
            shutil.rmtree(state_dir / name)
