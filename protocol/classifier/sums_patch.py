"""Patches, which turn one set of feature sums into another without loss (BF-290, BF-291).

A picture changes P by a matrix of rank one, or up to four with its flipped copies, and one row of T. A patch has a few
columns of that change (`low_rank`), and the rows. It is a function of the two sets of sums, so it reveals nothing
that they do not.

Layout: as that of feature sums, with `BFFP`. The header has the keys of `SumsHeader` and of `_Change`, and lists only
the rows that have changed. The stream has the columns, and then the change of each of those rows, in zigzag code.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Final

import numpy as np

from bitfleet.protocol.classifier import feature_sums, low_rank
from bitfleet.protocol.classifier.feature_sums import (
    FOLDS,
    MAX_HEADER_BYTES,
    MAX_INPUTS,
    FeatureSums,
    Int64,
    Row,
    SumsHeader,
)
from bitfleet.protocol.classifier.low_rank import MAX_RANK, Columns
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.wire import schema
from bitfleet.protocol.wire.messages import DIGEST, MAX_CLASSES
from bitfleet.protocol.wire.reader import Reader

MAGIC: Final = b"BFFP"
CAPABILITY: Final = "sums-patch"
"""A device that supports `Offer.stored_sums` lists this among its codecs."""


@dataclass(frozen=True, slots=True)
class _Change:
    """`base` is the digest of the earlier sums, or empty for none. `removed` has their rows that are gone."""

    base: bytes = schema.key(20, DIGEST)
    places: tuple[int, ...] = schema.key(21, schema.Sequence(schema.Int(0, MAX_INPUTS - 1), MAX_RANK))
    removed: tuple[Row, ...] = schema.key(22, schema.Sequence(schema.Record(Row), MAX_CLASSES * FOLDS))


@dataclass(frozen=True)
class Patch:
    """A patch whose stream is still packed. Check its header before applying it: that bounds the memory."""

    header: SumsHeader
    change: _Change
    stream: memoryview

    @property
    def base(self) -> bytes:
        return self.change.base

    @property
    def rank(self) -> int:
        return len(self.change.places)


def digest_of(sums: FeatureSums) -> bytes:
    """Hash the numbers of sums, modulo 2³² to save time. Their encoding would depend on the machine's zlib."""
    digest = sha256()
    for at, products_I in enumerate(sums.products_II):
        digest.update(products_I[at:].astype("<u4").data)
    for kind in sorted(sums.pictures):
        digest.update(np.concatenate([kind, [sums.pictures[kind]], sums.labelled[kind]]).astype("<u4").data)
    return digest.digest()


def make(base: FeatureSums, base_digest: bytes, header: SumsHeader, sums: FeatureSums) -> bytes | None:
    """Encode sums, whose header has their digest, as a patch. None if they differ too much from the base."""
    columns = low_rank.spanning_columns(sums.products_II - base.products_II)
    if columns is None:
        return None
    changed = dict[Row, Int64]()
    for row in header.rows:
        kind = row.label, row.fold
        change_I = sums.labelled[kind] - base.labelled.get(kind, 0)
        if change_I.any() or row.pictures != base.pictures.get(kind):
            changed[row] = change_I
    removed = tuple(row for row in base.rows if (row.label, row.fold) not in sums.pictures)
    head = schema.to_map(replace(header, rows=tuple(changed)))
    head |= schema.to_map(_Change(base_digest, columns.places, removed))
    values_N = np.concatenate([columns.values_RI.ravel(), *changed.values()])
    return feature_sums.start(MAGIC, head) + packed_signed(values_N)


def read(data: bytes) -> Patch:
    """Read the header of a patch that nothing follows. Raises RemoteProtocolError."""
    head, reader = feature_sums.read_start(data, MAGIC, MAX_HEADER_BYTES)
    header = schema.from_map(SumsHeader, head)
    change = schema.from_map(_Change, head)
    kinds = [(row.label, row.fold) for row in header.rows]
    if kinds != sorted(set(kinds)):
        raise Malformed("rows of a patch: expected each once, in ascending order")
    if any(place >= header.inputs for place in change.places):
        raise Malformed(f"patch with column {max(change.places)}: the sums have {header.inputs}")
    return Patch(header, change, reader.rest())


def apply(base: FeatureSums, patches: Sequence[Patch]) -> tuple[SumsHeader, FeatureSums]:
    """Apply one patch, or several in order with up to `MAX_RANK` columns in all. That takes little longer than one.

    Raises:
        RemoteProtocolError: a patch is damaged, or the result does not have its digest.
    """
    labelled = dict(base.labelled)
    pictures = dict(base.pictures)
    columns = list[Columns]()
    for patch in patches:
        values_MI = _values_of(patch, base.inputs)
        columns.append(Columns(patch.change.places, values_MI[: patch.rank]))
        for row in patch.change.removed:
            labelled.pop((row.label, row.fold), None)
            pictures.pop((row.label, row.fold), None)
        for row, change_I in zip(patch.header.rows, values_MI[patch.rank :], strict=True):
            labelled[row.label, row.fold] = labelled.get((row.label, row.fold), 0) + change_I
            pictures[row.label, row.fold] = row.pictures
    if not pictures:
        raise Malformed("patch that leaves no pictures: expected at least one")
    header = patches[-1].header
    products_II = low_rank.rebuild(columns)
    products_II += base.products_II
    sums = FeatureSums(products_II, labelled, pictures, turned=header.turned)
    if digest_of(sums) != header.digest:
        raise RemoteProtocolError(f"patched sums do not have the digest {header.digest.hex()}", Refusal.WRONG_DIGEST)
    return replace(header, rows=sums.rows), sums.with_scale(header.scale_tenths / 10)


def _values_of(patch: Patch, inputs: int) -> Int64:
    if patch.header.inputs != inputs:
        raise Malformed(f"patch for {patch.header.inputs} features: its base has {inputs}")
    vectors = patch.rank + len(patch.header.rows)
    return unpacked_signed(Reader(patch.stream), vectors * inputs).reshape(vectors, inputs)


def packed_signed(values_N: Int64) -> bytes:
    """Like `feature_sums.packed`, in zigzag code: 0, −1, 1, −2 become 0, 1, 2, 3."""
    return feature_sums.packed((values_N << 1) ^ (values_N >> 63))


def unpacked_signed(reader: Reader, count: int) -> Int64:
    codes_N = feature_sums.unpacked(reader, count)
    halves_N = (codes_N.view(np.uint64) >> np.uint64(1)).view(np.int64)
    return halves_N ^ -(codes_N & 1)
