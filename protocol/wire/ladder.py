"""What `bitfleet measure` on a device asks its aggregator for: a file to time for each rung, and the device's limits.

The device signs its request, and the aggregator its answer, because the answer names files that the device will run.
"""

from dataclasses import dataclass
from typing import Final

from bitfleet.protocol.wire.messages import DIGEST, ENERGY, MAX_PAYLOAD_BYTES
from bitfleet.protocol.wire.schema import Flag, Int, Real, Record, Sequence, Text, key, pack, unpack
from bitfleet.protocol.wire.signing import SIGNATURE_BYTES, SigningKey, VerifyKey

PATH: Final = "/api/v1/timing-files"
SIGNATURE_HEADER: Final = "X-Bitfleet-Signature"
TIMING_ONLY: Final = "timing_only"
"""The key in the metadata of a file that is as fast as a rung, but has learned no classes."""
UNMEASURED: Final = -1.0
MAX_JOULES: Final = 1e15
_JOULES: Final = Real(0, MAX_JOULES)
_REQUEST: Final = b"bitfleet/1 timing files"
_ANSWER: Final = b"bitfleet/1 ladder"


@dataclass(frozen=True, slots=True)
class PlannedPart:
    """A part of a device's day, with the names of `protocol.costs.day`."""

    name: str = key(1, Text(32))
    joules: float = key(2, _JOULES)
    source: str = key(3, Text(16))


@dataclass(frozen=True, slots=True)
class TimingFile:
    """A file for a rung, or for `fp32`, the accuracy that the fleet has measured, and the device's day at that rung."""

    rung: str = key(1, Text(16))
    digest: bytes = key(2, DIGEST)
    size_bytes: int = key(3, Int(1, MAX_PAYLOAD_BYTES))
    accuracy: float = key(4, Real(UNMEASURED, 1), UNMEASURED)
    day: tuple[PlannedPart, ...] = key(5, Sequence(Record(PlannedPart), 16), ())


@dataclass(frozen=True, slots=True)
class LadderListing:
    """The files, of which a fleet without a ladder has none, and the limits that choose the device's rung.

    Attributes:
        j_per_day: what the budget leaves for `pictures_per_day` inferences, if it `has_budget`.
        max_latency_ms: 0 for no limit.
        smallest_budget: the smallest that works, as the aggregator words it; empty if it is unknown.
        rest_mj: what was taken from the budget for each picture besides the network.
        budget_j: what the total of a file's `day` may be, if it `has_budget`. An agent that does not read it
            uses `j_per_day` and `rest_mj`.
    """

    files: tuple[TimingFile, ...] = key(1, Sequence(Record(TimingFile), 64))
    pictures_per_day: int = key(2, Int(0, 1 << 62))
    has_budget: bool = key(3, Flag())
    j_per_day: float = key(4, _JOULES)
    max_latency_ms: float = key(5, Real(0, 1e9))
    smallest_budget: str = key(6, Text(128), "")
    rest_mj: float = key(7, ENERGY, 0.0)
    budget_j: float = key(8, _JOULES, 0.0)


def request_bytes(aggregator: VerifyKey, device: str) -> bytes:
    """Return what a device signs. It names the aggregator, so that no other one accepts it."""
    return _REQUEST + aggregator.raw + device.encode()


def encode_listing(aggregator: SigningKey, listing: LadderListing) -> bytes:
    body = pack(listing)
    return aggregator.sign(_ANSWER + body) + body


def decode_listing(aggregator: VerifyKey, data: bytes) -> LadderListing:
    """Raises RemoteProtocolError unless `aggregator` signed a valid listing."""
    body = data[SIGNATURE_BYTES:]
    aggregator.verify(data[:SIGNATURE_BYTES], _ANSWER + body)
    return unpack(LadderListing, body)
