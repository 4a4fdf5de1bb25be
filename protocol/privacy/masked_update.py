"""The wire format of votes in a masked round: the usual header, followed by lanes instead of single bits."""

from collections.abc import Sequence

from bitfleet.protocol.codec.payload import VOTED, Header, header_bytes, read_header
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.privacy.masks import Lanes, masked, seeds_of
from bitfleet.protocol.privacy.sealing import Origin, seal_seeds
from bitfleet.protocol.wire.messages import Helper
from bitfleet.protocol.wire.signing import SigningKey


def mask(
    header: Header,
    votes: UInt8,
    helpers: Sequence[Helper],
    origin: Origin,
    key: SigningKey,
    randomness: bytes,
) -> tuple[bytes, bytes]:
    """Mask the votes once per helper. Return the payload and the `seeds` of its manifest.

    Args:
        header: the payload header.
        votes: the result of `votes.draw`.
        helpers: the helpers named in the offer.
        origin: identifies the update. Its digest is filled in here.
        key: the device's signing key.
        randomness: 16 bytes for each helper, from the operating system's generator and never used again.

    Raises:
        LocalProtocolError: the votes or the randomness have the wrong length.
        Malformed: a helper's key is invalid.
    """
    seeds = seeds_of(randomness)
    payload = header_bytes(header) + masked(votes, lanes_of(header, origin.lane_bits), seeds)
    return payload, seal_seeds(seeds, helpers, payload, origin, key)


def read(data: bytes | memoryview, lane_bits: int) -> tuple[Header, memoryview]:
    """The header and the lanes of a payload that `mask` made.

    Raises:
        RemoteProtocolError: the payload is invalid.
    """
    header, reader = read_header(data)
    if header.content not in VOTED:
        raise Malformed(f"content {header.content.name.lower()}: expected votes")
    lanes = reader.take(lanes_of(header, lane_bits).size_bytes, "masked votes")
    reader.finish()
    return header, lanes


def lanes_of(header: Header, lane_bits: int) -> Lanes:
    return Lanes(sum(spec.size for spec in header.specs), lane_bits)
