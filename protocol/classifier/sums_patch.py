"""Patches, which turn one set of feature sums into another without loss (BF-290, BF-291).

A picture changes P by a matrix of rank one, or up to four with its flipped copies, and one row of T. A patch has a few
columns of that change, and the rows. It is a function of the two sets of sums, so it reveals nothing that they
do not.

Layout: as that of feature sums, with `BFFP`. The header has the keys of `SumsHeader` and of `_Change`, and lists only
the rows that have changed. The stream has the columns, and then the change of each of those rows, in zigzag code.

A symmetric integer matrix of low rank follows from a few of its columns:
S. Goreinov, E. Tyrtyshnikov, N. Zamarashkin, "A theory of pseudoskeleton approximations", Linear Algebra and its
Applications 261, 1997. If M has the rank R, then R independent columns C, and their rows W at the same places, give

    M = C·W⁻¹·Cᵀ = Σ e·eᵀ / e[j]        e is column j, less what the earlier terms put there

The division is modulo a prime, so nothing is rounded, and all processors agree. Residues are kept as float64, because
BLAS multiplies those many times faster than NumPy multiplies integers.
"""

from collections.abc import Sequence
from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import accumulate, pairwise
from typing import Any, Final, Self

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.feature_sums import (
    FOLDS,
    MAX_HEADER_BYTES,
    MAX_INPUTS,
    FeatureSums,
    Int64,
    Row,
    SumsHeader,
)
from bitfleet.protocol.errors import Incomplete, Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.wire import schema
from bitfleet.protocol.wire.messages import DIGEST, MAX_CLASSES
from bitfleet.protocol.wire.reader import Reader
from bitfleet.protocol.wire.schema import from_map, to_map

# --- Matrices of low rank ---

PRIME: Final = (1 << 22) - 3
MAX_VALUE: Final = PRIME // 2
"""Residues range from minus this to this. It is the largest change of P that 2,047 pictures can make."""
MAX_RANK: Final = 512
"""This many products of residues add up exactly in float64. More columns would save little of 1,024."""
_BLOCK_ROWS: Final = 32
"""Rows that are computed together, so that they stay in the processor's cache."""

_Residues = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Columns:
    """Some columns of a matrix. Each is 0 at the places of the earlier ones, which have those values already."""

    places: tuple[int, ...]
    values_RI: Int64


def spanning_columns(matrix_II: Int64) -> Columns | None:
    """Select columns of a symmetric matrix for `rebuild_matrix`. None if its rank or values are too large."""
    if max(matrix_II.max(), -matrix_II.min()) > MAX_VALUE:
        return None
    by_size_I = np.argsort(np.einsum("ij,ij->i", matrix_II, matrix_II), kind="stable")  # small ones compress best
    terms = _Terms(len(matrix_II), MAX_RANK)
    diagonal_I = matrix_II.diagonal().astype(np.float64)
    while diagonal_I.any():
        if len(terms.places) == MAX_RANK:
            return None
        place = int(by_size_I[(diagonal_I[by_size_I] != 0).argmax()])
        diagonal_I = _reduced(diagonal_I - terms.add(place, matrix_II[place]))
    if not np.array_equal(_total([terms]), matrix_II):  # the rest has a diagonal of zeros, and other values beside it
        return None
    values_RI = matrix_II[terms.places]
    values_RI[:, terms.places] = np.triu(values_RI[:, terms.places])
    return Columns(tuple(terms.places), values_RI)


def rebuild_matrix(several: Sequence[Columns]) -> Int64:
    """Return the sum of at least one matrix, modulo `PRIME`. Together they have at most `MAX_RANK` columns.

    Raises:
        Malformed: a value is too large, or the columns of a matrix are singular.
    """
    return _total([_terms_of(columns) for columns in several])


class _Terms:
    """The vectors e of one matrix, and each divided by its e[j]."""

    def __init__(self, inputs: int, most: int) -> None:
        self.places = list[int]()
        self._both_2RI = np.empty((2, most, inputs))

    @property
    def both_2RI(self) -> _Residues:
        return self._both_2RI[:, : len(self.places)]

    def add(self, place: int, column_I: Int64) -> _Residues:
        """Add a column's term, and return that term's diagonal."""
        vectors_RI, divided_RI = self.both_2RI
        vector_I = _reduced(column_I - divided_RI[:, place] @ vectors_RI)
        vector_I[self.places] = 0
        if not vector_I[place]:
            raise Malformed(f"patch of sums: column {place} is singular")
        divided_I = _reduced(vector_I * pow(int(vector_I[place]), -1, PRIME))
        self._both_2RI[:, len(self.places)] = vector_I, divided_I
        self.places.append(place)
        return vector_I * divided_I


def _terms_of(columns: Columns) -> _Terms:
    rank, inputs = columns.values_RI.shape
    if ((columns.values_RI < -MAX_VALUE) | (columns.values_RI > MAX_VALUE)).any():
        raise Malformed(f"patch of sums: a column has a value beyond ±{MAX_VALUE}")
    terms = _Terms(inputs, rank)
    for place, column_I in zip(columns.places, columns.values_RI, strict=True):
        terms.add(place, column_I)
    return terms


def _total(several: Sequence[_Terms]) -> Int64:
    vectors_RI, divided_RI = np.concatenate([terms.both_2RI for terms in several], axis=1)
    inputs = vectors_RI.shape[1]
    total_II = np.empty((inputs, inputs), np.int64)
    for first in range(0, inputs, _BLOCK_ROWS):
        rows = slice(first, first + _BLOCK_ROWS)
        upper_BJ = _reduced(vectors_RI[:, rows].T @ divided_RI[:, first:])
        total_II[rows, first:] = upper_BJ
        total_II[first:, rows] = upper_BJ.T
    return total_II


def _reduced(values: _Residues) -> _Residues:
    return values - PRIME * np.rint(values / PRIME)


# --- Patches ---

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
    columns = spanning_columns(sums.products_II - base.products_II)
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
    products_II = rebuild_matrix(columns)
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


# --- Uploads, in which each set of sums is either whole or a patch ---


@dataclass(frozen=True, slots=True)
class SumsUpload:
    """Each section can be decoded alone. All but the first may be empty."""

    labelled: bytes
    plain: bytes = b""
    probe: bytes = b""
    model_labelled: bytes = b""

    def to_bytes(self) -> bytes:
        following = self.plain, self.probe, self.model_labelled
        return b"".join([_with_sizes(self.labelled, *map(len, following)), *following])

    @classmethod
    def split(cls, data: bytes) -> Self:
        """Raises RemoteProtocolError."""
        _, head, rest = _read_start(data)
        header = from_map(SumsHeader, head)
        sizes = header.plain_bytes, header.probe_bytes, header.model_labelled_bytes
        if sum(sizes) > len(rest):
            raise Incomplete(f"sums: {sum(sizes)} bytes expected after them, {len(rest)} found")
        ends = list(accumulate(sizes, initial=len(data) - sum(sizes)))
        following = (data[start:end] for start, end in pairwise(ends))
        return cls(_with_sizes(data[: ends[0]], 0, 0, 0), *following)

    @property
    def sums(self) -> tuple[bytes, bytes, bytes]:
        return self.labelled, self.plain, self.model_labelled


def is_patch(section: bytes) -> bool:
    return section.startswith(MAGIC)


def _with_sizes(section: bytes, plain_bytes: int, probe_bytes: int, model_labelled_bytes: int) -> bytes:
    magic, head, stream = _read_start(section)
    header = replace(
        from_map(SumsHeader, head),
        plain_bytes=plain_bytes,
        probe_bytes=probe_bytes,
        model_labelled_bytes=model_labelled_bytes,
    )
    other_keys = head if is_patch(section) else {}
    return feature_sums.start(magic, other_keys | to_map(header)) + stream


def _read_start(data: bytes) -> tuple[bytes, dict[int, Any], memoryview]:
    magic = MAGIC if is_patch(data) else feature_sums.MAGIC
    head, reader = feature_sums.read_start(data, magic, MAX_HEADER_BYTES)
    return magic, head, reader.rest()
