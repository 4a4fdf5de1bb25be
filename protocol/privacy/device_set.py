"""The list of devices in a masked round, and the checks that a helper runs before summing their masks.

A helper would reveal an update if it released two sums that differ by one device, or a sum over one real device and
many that the aggregator invented. It therefore rejects a set that is too small, has a device that is not on its roster,
or has a seed that was not encrypted for this round and these terms. The caller must ensure that only one set is opened
per round.
"""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Final

import msgpack

from bitfleet.protocol.errors import RemoteProtocolError
from bitfleet.protocol.privacy.masks import MAX_BITS, Lanes
from bitfleet.protocol.privacy.sealing import HelperKey, Origin, check_boxes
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
)
from bitfleet.protocol.wire.schema import Blob, Int, Record, Sequence, Text, from_map, key, to_map, unpack_map
from bitfleet.protocol.wire.signing import KEY_BYTES, VerifyKey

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
    helpers: tuple[bytes, ...] = key(7, Sequence(Blob(HELPER_KEY_BYTES), MAX_HELPERS))
    members: tuple[Member, ...] = key(8, Sequence(Record(Member), MAX_DEVICES))
    terms: bytes = key(9, DIGEST)

    @property
    def lanes(self) -> Lanes:
        return Lanes(self.values, self.lane_bits)

    def to_bytes(self) -> bytes:
        return msgpack.packb(to_map(self))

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
            seeds.append(_seed(devices, member, own, place))
        except RemoteProtocolError as error:
            wrong[member.device] = str(error)
    if wrong:
        raise SetRefused("; ".join(list(wrong.values())[:NAMED]), wrong)
    return seeds


def _seed(devices: DeviceSet, member: Member, own: HelperKey, place: int) -> bytes:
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
