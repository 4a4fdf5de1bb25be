"""What a device sends in a masked round: votes or feature sums, and the terms that all devices must share.

D. Pasquini, D. Francati, G. Ateniese, "Eluding Secure Aggregation in Federated Learning via Model Inconsistency", CCS
2022, arXiv 2111.07380: a dishonest server can give one device a different model, or give all others a model that learns
nothing, and then read that device's update from the sum. So each device signs a digest of its base model and its
training and voting parameters, and a helper adds up only devices whose digests are equal.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from hashlib import sha256
from typing import Final

import msgpack
import numpy as np

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.feature_sums import (
    FOLDS,
    MAX_FEATURE,
    MAX_INPUTS,
    FeatureSums,
    Int64,
    require_possible,
    symmetric,
)
from bitfleet.protocol.codec.layout import layout_of_head, layout_of_shared
from bitfleet.protocol.codec.payload import VOTED, Header, header_bytes, read_header
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.architecture import Tensors
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.privacy.masks import Lanes, masked, masked_numbers, seeds_of
from bitfleet.protocol.privacy.sealing import Origin, seal_seeds
from bitfleet.protocol.wire.messages import MAX_CLASSES, Helper, Offer
from bitfleet.protocol.wire.schema import Blob, Int, from_map, key, to_map
from bitfleet.protocol.wire.signing import SigningKey

# --- Terms ---


def terms_of(offer: Offer, base: Tensors) -> bytes:
    """Hash an offer's training parameters and the base tensors that are voted on."""
    parameters = [
        offer.architecture,
        offer.method,
        offer.batch,
        float(offer.learning_rate),
        float(offer.clip),
        float(offer.vote_step),
        list(offer.classes),
        offer.features,
    ]
    digest = sha256(msgpack.packb(parameters))
    layout = (layout_of_head if offer.features else layout_of_shared)(offer.architecture)
    for spec in layout.specs:
        digest.update(base[spec.name].astype("<f4").tobytes())
    return digest.digest()


def terms_of_sums(offer: Offer) -> bytes:
    """Hash the terms of an offer that requests feature sums."""
    return sha256(msgpack.packb([offer.architecture, list(offer.classes), offer.backbone])).digest()


# --- Votes: the usual header, followed by lanes instead of single bits ---


def mask_votes(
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
    payload = header_bytes(header) + masked(votes, lanes_of_votes(header, origin.lane_bits), seeds)
    return payload, seal_seeds(seeds, helpers, payload, origin, key)


def read_masked_votes(data: bytes | memoryview, lane_bits: int) -> tuple[Header, memoryview]:
    """The header and the lanes of a payload that `mask_votes` made.

    Raises:
        RemoteProtocolError: the payload is invalid.
    """
    header, reader = read_header(data)
    if header.content not in VOTED:
        raise Malformed(f"content {header.content.name.lower()}: expected votes")
    lanes = reader.take(lanes_of_votes(header, lane_bits).size_bytes, "masked votes")
    reader.finish()
    return header, lanes


def lanes_of_votes(header: Header, lane_bits: int) -> Lanes:
    return Lanes(sum(spec.size for spec in header.specs), lane_bits)


# --- Feature sums ---
# Layout: `BFMS`, version byte 1, little-endian uint32 header length, msgpack header with integer keys, and lanes of 32
# bits (`masks`): the upper triangle of P, row by row; then for every class of the offer and each of its folds Σ x, and
# the number of pictures. Classes without pictures have zeros, so that all devices send payloads of equal size.
#
# No feature is above 32, so a lane holds the sum of products of two features over 4,194,303 pictures.

MASKED_SUMS: Final = "masked-sums"
"""Devices and helpers that support masked feature sums list this among their codecs."""
SUMS_MAGIC: Final = b"BFMS"
SUMS_LANE_BITS: Final = 32
MAX_PICTURES: Final = ((1 << SUMS_LANE_BITS) - 1) // MAX_FEATURE**2
MAX_HEADER_BYTES: Final = 512


@dataclass(frozen=True, slots=True)
class MaskedSumsHeader:
    """The unmasked header: `backbone` and `source` as in `SumsHeader`, and the numbers of features and classes."""

    backbone: bytes = key(1, Blob(32))
    source: bytes = key(2, Blob(32))
    inputs: int = key(3, Int(1, MAX_INPUTS))
    classes: int = key(4, Int(1, MAX_CLASSES))

    @property
    def lanes(self) -> Lanes:
        return lanes_of_sums(self.inputs, self.classes)


def lanes_of_sums(inputs: int, classes: int) -> Lanes:
    """The layout of sums over this many features and classes."""
    return Lanes(inputs * (inputs + 1) // 2 + classes * FOLDS * (inputs + 1), SUMS_LANE_BITS)


def mask_sums(
    header: MaskedSumsHeader,
    sums: FeatureSums,
    helpers: Sequence[Helper],
    origin: Origin,
    key: SigningKey,
    randomness: bytes,
) -> tuple[bytes, bytes]:
    """Mask the sums once per helper. Return the payload and the `seeds` of its manifest.

    `helpers`, `origin`, `key` and `randomness` are as in `mask_votes`.

    Raises:
        LocalProtocolError: there are more pictures than lanes hold, or the randomness has the wrong length.
        Malformed: a helper's key is invalid.
    """
    counted_CFJ = np.zeros((header.classes, FOLDS, header.inputs + 1), np.int64)
    for kind, x_I in sums.labelled.items():
        counted_CFJ[kind] = [*x_I, sums.pictures[kind]]
    numbers_N = np.concatenate([sums.products_II[np.triu_indices(header.inputs)], counted_CFJ.reshape(-1)])
    seeds = seeds_of(randomness)
    payload = feature_sums.start(SUMS_MAGIC, to_map(header)) + masked_numbers(numbers_N, header.lanes, seeds)
    return payload, seal_seeds(seeds, helpers, payload, origin, key)


def read_masked_sums(data: bytes | memoryview) -> tuple[MaskedSumsHeader, memoryview]:
    """The header and the lanes of a payload that `mask_sums` made.

    Raises:
        RemoteProtocolError: the payload is invalid.
    """
    head, reader = feature_sums.read_start(data, SUMS_MAGIC, MAX_HEADER_BYTES)
    header = from_map(MaskedSumsHeader, head)
    lanes = reader.take(header.lanes.size_bytes, "masked sums")
    reader.finish()
    return header, lanes


def sums_from_totals(numbers_N: Int64, inputs: int, classes: int) -> FeatureSums:
    """Convert the unmasked lane totals to feature sums.

    Raises:
        Malformed: the sums are impossible, or cover more pictures than the lanes can hold.
    """
    triangle = inputs * (inputs + 1) // 2
    counted_CFJ = numbers_N[triangle:].reshape(classes, FOLDS, inputs + 1)
    kinds = [(label, fold) for label, fold in np.argwhere(counted_CFJ.any(axis=2)).tolist()]
    sums = FeatureSums(
        symmetric(numbers_N[:triangle], inputs),
        {kind: counted_CFJ[kind][:-1] for kind in kinds},
        {kind: int(counted_CFJ[kind][-1]) for kind in kinds},
    )
    if not 0 < sums.count <= MAX_PICTURES:
        raise Malformed(f"masked sums over {sums.count} pictures: expected 1 to {MAX_PICTURES}")
    require_possible(sums)
    return sums
