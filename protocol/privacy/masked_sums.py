"""The wire format of feature sums (`protocol.classifier.feature_sums`) in a masked round.

Layout: `BFMS`, version byte 1, little-endian uint32 header length, msgpack header with integer keys, and lanes of 32
bits (`masks`): the upper triangle of P, row by row; then for every class of the offer and each of its folds Σ x, and
the number of pictures. Classes without pictures have zeros, so that all devices send payloads of equal size.

No feature is above 32, so a lane holds the sum of products of two features over 4,194,303 pictures.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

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
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.privacy.masks import Lanes, masked_numbers, seeds_of
from bitfleet.protocol.privacy.sealing import Origin, seal_seeds
from bitfleet.protocol.wire.messages import MAX_CLASSES, Helper
from bitfleet.protocol.wire.schema import Blob, Int, from_map, key, to_map
from bitfleet.protocol.wire.signing import SigningKey

CAPABILITY: Final = "masked-sums"
"""Devices and helpers that support masked feature sums list this among their codecs."""
MAGIC: Final = b"BFMS"
LANE_BITS: Final = 32
MAX_PICTURES: Final = ((1 << LANE_BITS) - 1) // MAX_FEATURE**2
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
        return lanes_of(self.inputs, self.classes)


def lanes_of(inputs: int, classes: int) -> Lanes:
    """The layout of sums over this many features and classes."""
    return Lanes(inputs * (inputs + 1) // 2 + classes * FOLDS * (inputs + 1), LANE_BITS)


def mask(
    header: MaskedSumsHeader,
    sums: FeatureSums,
    helpers: Sequence[Helper],
    origin: Origin,
    key: SigningKey,
    randomness: bytes,
) -> tuple[bytes, bytes]:
    """Mask the sums once per helper. Return the payload and the `seeds` of its manifest.

    `helpers`, `origin`, `key` and `randomness` are as for votes (`masked_update`).

    Raises:
        LocalProtocolError: there are more pictures than lanes hold, or the randomness has the wrong length.
        Malformed: a helper's key is invalid.
    """
    counted_CFJ = np.zeros((header.classes, FOLDS, header.inputs + 1), np.int64)
    for kind, x_I in sums.labelled.items():
        counted_CFJ[kind] = [*x_I, sums.pictures[kind]]
    numbers_N = np.concatenate([sums.products_II[np.triu_indices(header.inputs)], counted_CFJ.reshape(-1)])
    seeds = seeds_of(randomness)
    payload = feature_sums.start(MAGIC, to_map(header)) + masked_numbers(numbers_N, header.lanes, seeds)
    return payload, seal_seeds(seeds, helpers, payload, origin, key)


def read(data: bytes | memoryview) -> tuple[MaskedSumsHeader, memoryview]:
    """The header and the lanes of a payload that `mask` made.

    Raises:
        RemoteProtocolError: the payload is invalid.
    """
    head, reader = feature_sums.read_start(data, MAGIC, MAX_HEADER_BYTES)
    header = from_map(MaskedSumsHeader, head)
    lanes = reader.take(header.lanes.size_bytes, "masked sums")
    reader.finish()
    return header, lanes


def total_of(numbers_N: Int64, inputs: int, classes: int) -> FeatureSums:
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
