"""Encrypt a device's mask seeds for each helper, and open them only for a whole set of devices.

    key = HKDF-SHA256(X25519(ephemeral, helper), "bitfleet/1 seed" · ephemeral · helper)
    box = ephemeral public key, 32 bytes · ChaCha20-Poly1305(key, nonce 0, seed, associated data), 32 bytes

A key encrypts one seed, so the nonce can be 0. The associated data is the `Origin` of the masked votes, so a box cannot
be reused for another round, device or payload. A device signs the origin and all of its boxes, so that a helper can
verify who encrypted them.
"""

import struct
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import TYPE_CHECKING, Final, Self

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from bitfleet.protocol.errors import Forged, Malformed, RemoteProtocolError
from bitfleet.protocol.privacy.masks import MAX_BITS, SEED_BYTES, Lanes
from bitfleet.protocol.wire import schema
from bitfleet.protocol.wire.messages import (
    DIGEST,
    HELPER_KEY_BYTES,
    MAX_HELPERS,
    MAX_PAYLOAD_BYTES,
    NAME,
    ROUND,
    ROUND_ID,
    SEED_BOX_BYTES,
    TASK,
    Helper,
)
from bitfleet.protocol.wire.schema import Blob, Int, Record, Text, from_map, key, pack, unpack_map
from bitfleet.protocol.wire.signing import KEY_BYTES, SIGNATURE_BYTES, SigningKey, VerifyKey, length_prefixed

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

_SEED: Final = b"bitfleet/1 seed"
_ORIGIN: Final = b"bitfleet/1 masked"
_HELPER: Final = b"bitfleet/1 helper"
_NONCE: Final = bytes(12)
LENGTHS: Final = (16, 32, 32)
"""The lengths of a round id, a payload digest and the terms digest."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Identifies the round, device and payload that a mask belongs to.

    `round_id` is 16 random bytes, independent of the round number. `terms` is the digest from `terms_of`.
    """

    fleet: str
    job: str
    round: int
    round_id: bytes
    lane_bits: int
    device: str
    task: str
    digest: bytes
    terms: bytes

    def to_bytes(self) -> bytes:
        """Serialize the origin unambiguously. Raises Malformed if the id or a digest has the wrong length."""
        lengths = len(self.round_id), len(self.digest), len(self.terms)
        if lengths != LENGTHS:
            raise Malformed(f"round id, digest and terms of {lengths} bytes: expected {LENGTHS}")
        names = b"".join(map(length_prefixed, (self.fleet, self.job, self.device, self.task)))
        return (
            _ORIGIN + names + struct.pack("<IB", self.round, self.lane_bits) + self.round_id + self.digest + self.terms
        )


class HelperKey:
    """A helper's 32-byte X25519 private key, which decrypts seeds."""

    def __init__(self, raw: bytes) -> None:
        if len(raw) != HELPER_KEY_BYTES:
            raise Malformed(f"helper's key of {len(raw)} bytes: expected {HELPER_KEY_BYTES}")
        self.raw = raw
        self._key = X25519PrivateKey.from_private_bytes(raw)
        self.public = self._key.public_key().public_bytes_raw()

    @classmethod
    def generate(cls) -> Self:
        return cls(X25519PrivateKey.generate().private_bytes_raw())

    def open(self, box: bytes, origin: Origin) -> bytes:
        """Decrypt the seed in a box.

        Raises:
            Forged: the box is for another helper or another origin, or was altered.
        """
        ephemeral = box[:HELPER_KEY_BYTES]
        encrypted = box[HELPER_KEY_BYTES:]
        try:
            shared = self._key.exchange(X25519PublicKey.from_public_bytes(ephemeral))
            seed = _cipher(shared, ephemeral, self.public).decrypt(_NONCE, encrypted, origin.to_bytes())
        except (InvalidTag, ValueError) as error:
            raise Forged(f"the seed of device {origin.device} cannot be decrypted") from error
        if len(seed) != SEED_BYTES:
            raise Malformed(f"seed of device {origin.device} with {len(seed)} bytes: expected {SEED_BYTES}")
        return seed


def seal_seed(seed: bytes, helper: bytes, origin: Origin, ephemeral: X25519PrivateKey | None = None) -> bytes:
    """Encrypt a seed for the helper with this public key.

    Raises:
        Malformed: the public key is invalid.
    """
    own = ephemeral or X25519PrivateKey.generate()
    public = own.public_key().public_bytes_raw()
    try:
        shared = own.exchange(X25519PublicKey.from_public_bytes(helper))
    except ValueError as error:
        raise Malformed(f"helper's key {helper.hex()}: {error}") from error
    return public + _cipher(shared, public, helper).encrypt(_NONCE, seed, origin.to_bytes())


def seal_seeds(
    seeds: Sequence[bytes], helpers: Sequence[Helper], payload: bytes, origin: Origin, key: SigningKey
) -> bytes:
    """Build the manifest's `seeds` for a masked payload. The origin's digest is computed here."""
    origin = replace(origin, digest=sha256(payload).digest())
    boxes = [seal_seed(seed, helper.seeds_key, origin) for seed, helper in zip(seeds, helpers, strict=True)]
    return sign_boxes(key, origin, boxes)


def sign_boxes(key: SigningKey, origin: Origin, boxes: Sequence[bytes]) -> bytes:
    """The `seeds` of a manifest: the device's signature, then a box for each helper."""
    joined = b"".join(boxes)
    return key.sign(origin.to_bytes() + joined) + joined


def require_boxes(seeds: bytes, helpers: int, device: str) -> None:
    """Raise Malformed unless `seeds` has the right length for this many helpers."""
    expected = SIGNATURE_BYTES + helpers * SEED_BOX_BYTES
    if len(seeds) != expected:
        raise Malformed(f"seeds of device {device} with {len(seeds)} bytes: expected {expected}")


def check_boxes(key: VerifyKey, origin: Origin, seeds: bytes, helpers: int) -> tuple[bytes, ...]:
    """Verify a manifest's `seeds` and return its boxes.

    Raises:
        Malformed: there is not exactly one box per helper.
        Forged: this device did not sign them.
    """
    require_boxes(seeds, helpers, origin.device)
    signature = seeds[:SIGNATURE_BYTES]
    joined = seeds[SIGNATURE_BYTES:]
    try:
        key.verify(signature, origin.to_bytes() + joined)
    except Forged as error:
        raise Forged(f"the seeds are not signed by device {origin.device}, or for another update") from error
    return tuple(joined[at : at + SEED_BOX_BYTES] for at in range(0, len(joined), SEED_BOX_BYTES))


def introduce(key: SigningKey, fleet: str, name: str, public: bytes) -> Helper:
    """Build a helper's announcement: its public seed key, signed with the key it joined with."""
    return Helper(name, key.public.raw, public, key.sign(_introduction(fleet, name, public)))


def check_helper(helper: Helper, fleet: str) -> None:
    """Raise Forged unless the helper's identity key signed its seed key."""
    try:
        VerifyKey(helper.identity).verify(helper.signature, _introduction(fleet, helper.name, helper.seeds_key))
    except Forged as error:
        raise Forged(f"helper {helper.name}: its key for seeds is not signed by {helper.identity.hex()}") from error


def _introduction(fleet: str, name: str, public: bytes) -> bytes:
    return _HELPER + length_prefixed(fleet) + length_prefixed(name) + public


def _cipher(shared: bytes, ephemeral: bytes, helper: bytes) -> "ChaCha20Poly1305":
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305  # noqa: PLC0415 (few fleets mask)

    derived = HKDF(SHA256(), 32, salt=None, info=_SEED + ephemeral + helper).derive(shared)
    return ChaCha20Poly1305(derived)


# --- The set of devices ---
# The list of devices in a masked round, and the checks that a helper runs before summing their masks.
#
# A helper would reveal an update if it released two sums that differ by one device, or a sum over one real device and
# many that the aggregator invented. It therefore rejects a set that is too small, has a device that is not on its
# roster, or has a seed that was not encrypted for this round and these terms. The caller must ensure that only one set
# is opened per round.

MAX_DEVICES: Final = (1 << 16) - 1
MAX_SET_BYTES: Final = 1 << 26
"""About 400 bytes per device, plus headroom for later versions."""
NAMED: Final = 5
"""The maximum number of devices named in a message."""


@dataclass(frozen=True, slots=True)
class Member:
    """A device whose masked votes arrived; `seeds` comes from its manifest."""

    device: str = key(1, NAME)
    public_key: bytes = key(2, Blob(KEY_BYTES))
    task: str = key(3, TASK)
    digest: bytes = key(4, DIGEST)
    seeds: bytes = key(5, Blob(64 + MAX_HELPERS * SEED_BOX_BYTES))


@dataclass(frozen=True, slots=True)
class DeviceSet:
    """The devices of a round, their common terms, and the layout of their votes.

    `helpers` are the keys that seeds are encrypted for.
    """

    fleet: str = key(1, NAME)
    job: str = key(2, Text(64))
    round: int = key(3, ROUND)
    round_id: bytes = key(4, ROUND_ID)
    values: int = key(5, Int(1, MAX_PAYLOAD_BYTES))
    lane_bits: int = key(6, Int(1, MAX_BITS))
    helpers: tuple[bytes, ...] = key(7, schema.Sequence(Blob(HELPER_KEY_BYTES), MAX_HELPERS))
    members: tuple[Member, ...] = key(8, schema.Sequence(Record(Member), MAX_DEVICES))
    terms: bytes = key(9, DIGEST)

    @property
    def lanes(self) -> Lanes:
        return Lanes(self.values, self.lane_bits)

    def to_bytes(self) -> bytes:
        return pack(self)

    @classmethod
    def from_bytes(cls, data: bytes) -> "DeviceSet":
        """Parse the output of `to_bytes`, or raise Malformed."""
        return from_map(cls, unpack_map(data, MAX_SET_BYTES))


class SetRefused(Exception):
    """A helper rejects a set. `devices` lists the devices at fault, if any."""

    def __init__(self, why: str, devices: Iterable[str] = ()) -> None:
        super().__init__(why)
        self.devices = tuple(devices)


def open_seeds(
    devices: DeviceSet, own: HelperKey, fleet: str, least: int, roster: Mapping[str, bytes] | None
) -> list[bytes]:
    """Check a device set and decrypt all of its seeds.

    Args:
        devices: the set sent by the aggregator.
        own: the helper's key.
        fleet: the helper's fleet.
        least: the minimum number of devices.
        roster: the public keys of the fleet's devices by name; None to trust the aggregator's keys.

    Raises:
        SetRefused: a check failed.
    """
    members = devices.members
    if devices.fleet != fleet:
        raise SetRefused(f"the devices belong to fleet {devices.fleet}: this helper belongs to {fleet}")
    if own.public not in devices.helpers:
        raise SetRefused("the seeds are encrypted for a key that this helper does not have (any more)")
    if len(members) < least:
        raise SetRefused(f"{len(members)} devices: this helper requires at least {least} (helper_least)")
    if len(members) > devices.lanes.most:
        raise SetRefused(f"{len(members)} devices: lanes of {devices.lane_bits} bits hold {devices.lanes.most}")
    _require_distinct("device", (member.device for member in members))
    _require_distinct("public key", (member.public_key.hex() for member in members))
    if roster is not None:
        strangers = [member.device for member in members if roster.get(member.device) != member.public_key]
        if strangers:
            why = f"not on this helper's roster, or listed with a different key: {_listed(strangers)}"
            raise SetRefused(why, strangers)
    place = devices.helpers.index(own.public)
    seeds = list[bytes]()
    wrong = dict[str, str]()
    for member in members:
        try:
            seeds.append(_open_seed(devices, member, own, place))
        except RemoteProtocolError as error:
            wrong[member.device] = str(error)
    if wrong:
        raise SetRefused("; ".join(list(wrong.values())[:NAMED]), wrong)
    return seeds


def _open_seed(devices: DeviceSet, member: Member, own: HelperKey, place: int) -> bytes:
    of_round = devices.fleet, devices.job, devices.round, devices.round_id, devices.lane_bits
    origin = Origin(*of_round, member.device, member.task, member.digest, devices.terms)
    boxes = check_boxes(VerifyKey(member.public_key), origin, member.seeds, len(devices.helpers))
    return own.open(boxes[place], origin)


def _require_distinct(what: str, values: Iterable[str]) -> None:
    known = set[str]()
    for value in values:
        if value in known:
            raise SetRefused(f"{what} {value} is listed twice")
        known.add(value)


def _listed(names: list[str]) -> str:
    return ", ".join(names[:NAMED]) + (f" and {len(names) - NAMED} more" if len(names) > NAMED else "")
