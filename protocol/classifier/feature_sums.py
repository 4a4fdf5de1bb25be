"""Feature sums: statistics of a device's pictures from which the aggregator solves for a linear classifier.

E. Fanì, R. Camoriano, B. Caputo, M. Ciccone, "Accelerating Heterogeneous Federated Learning with Closed-form
Classifiers", ICML 2024, arXiv 2406.01116 (Fed3R). Let x be a picture's features (the classifier's input) and y its
one-hot class. The least-squares classifier depends only on

    P = Σ x·xᵀ        T = Σ x·yᵀ

Features are integers: the 8-bit codes of an exported model, divided by 8 and rounded half up. So the sums are exact, in
any order and however the pictures are divided among devices. T is split into folds, such as days, so that each
picture can be evaluated by a classifier that has not seen its label (`held_out`).

Layout: `BFFS`, version byte 1, little-endian uint32 header length, msgpack header with integer keys, and finally a
zlib stream of int64 in byte planes, lowest first: the upper triangle of P, row by row, then Σ x of every row of
`SumsHeader.rows`. These may follow, in order: the same sums without flipped copies, a probe (`flips`), and the
sums of model-labelled pictures (`model_labelled`).
"""

import struct
import zlib
from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from typing import Any, Final, Self

import msgpack
import numpy as np
import numpy.typing as npt

from bitfleet.protocol.errors import Incomplete, LocalProtocolError, Malformed, RemoteProtocolError
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire.messages import MAX_CLASSES, MAX_PAYLOAD_BYTES
from bitfleet.protocol.wire.reader import Reader
from bitfleet.protocol.wire.schema import Blob, Int, Record, Sequence, from_map, key, to_map, unpack_map

Int64 = npt.NDArray[np.int64]

MAGIC: Final = b"BFFS"
VERSION: Final = 1
FOLDS: Final = 8
"""The number of cross-validation folds. Each is evaluated by a classifier solved from the other 7/8 of the labels."""
HELD_OUT_FOLDS: Final = 2
"""The backbone is never trained on the first this many folds."""
COARSENESS_BITS: Final = 3
"""Low bits rounded off each code. This shrinks the sums to 60 % and costs no accuracy."""
MAX_FEATURE: Final = (255 + (1 << COARSENESS_BITS - 1)) >> COARSENESS_BITS
MAX_INPUTS: Final = 4096
"""Twice the number of features of the widest network."""
MAX_PICTURES: Final = 1 << 31
MAX_HEADER_BYTES: Final = 1 << 20
MAX_SCALE: Final = 20
"""The largest scale of a classifier's scores (`confidence`)."""
CAPABILITY: Final = "feature-sums"
"""A device that can compute feature sums lists this among its codecs."""
_ZLIB_HEADER: Final = b"\x78\x01"
_LAST_BLOCK: Final = b"\x03\x00"
"""An empty block that ends a stream (RFC 1951)."""
_BLOCK_ROWS: Final = 64
"""Rows of P that are worked on together, so that they stay in the processor's cache."""


@dataclass(frozen=True, slots=True)
class Row:
    """The pictures of one class in one fold."""

    label: int = key(1, Int(0, MAX_CLASSES - 1))
    fold: int = key(2, Int(0, FOLDS - 1))
    pictures: int = key(3, Int(1, MAX_PICTURES))


@dataclass(frozen=True, slots=True)
class SumsHeader:
    """The header of encoded feature sums.

    Attributes:
        backbone: which layers computed the features (`aggregator.models.backbone`).
        source: the state of the device's pictures, as reported in its `Birth`.
        inputs: the number of features.
        rows: sorted by class and fold.
        scale_tenths: ten times the `scale` of the sums.
        model_labelled_bytes: the size of the sums that follow these.
        turned: how many pictures have turned copies in the sums (`flips`).
        unturned: how many the device has left for a later task to turn.
        digest: identifies their numbers, if a patch may start from them (`sums_patch`).
    """

    backbone: bytes = key(1, Blob(32))
    source: bytes = key(2, Blob(32))
    inputs: int = key(3, Int(1, MAX_INPUTS))
    rows: tuple[Row, ...] = key(4, Sequence(Record(Row), MAX_CLASSES * FOLDS))
    scale_tenths: int = key(5, Int(0, 10 * MAX_SCALE), default=0)
    model_labelled_bytes: int = key(6, Int(0, MAX_PAYLOAD_BYTES), default=0)
    turned: int = key(7, Int(0, MAX_PICTURES), default=0)
    unturned: int = key(8, Int(0, MAX_PICTURES), default=0)
    probe_bytes: int = key(10, Int(0, MAX_PAYLOAD_BYTES), default=0)  # a conformance vector has 9 as unknown
    plain_bytes: int = key(11, Int(0, MAX_PAYLOAD_BYTES), default=0)
    digest: bytes = key(12, Blob(32), default=b"")


def by_label(rows: Iterable[Row]) -> Counter[int]:
    """Count the pictures of each class."""
    found = Counter[int]()
    for row in rows:
        found[row.label] += row.pictures
    return found


@dataclass(frozen=True)
class FeatureSums:
    """Exact sums over any number of pictures.

    Attributes:
        products_II: P, int64[I, I].
        labelled: Σ x by class and fold, int64[I] each.
        pictures: picture counts by class and fold.
        scaled: how many of the pictures a scale was fitted on, and `tenths` the sum of ten times their scale.
        turned: how many of the pictures have turned copies.
    """

    products_II: Int64
    labelled: Mapping[tuple[int, int], Int64]
    pictures: Mapping[tuple[int, int], int]
    scaled: int = 0
    tenths: int = 0
    turned: int = 0

    @classmethod
    def none(cls, inputs: int) -> Self:
        """Return empty sums."""
        return cls(np.zeros((inputs, inputs), np.int64), {}, {})

    @classmethod
    def of(cls, codes_NI: UInt8, labels_N: Int64, folds_N: Int64) -> Self:
        """Compute the sums of N ≥ 0 pictures from the codes that an 8-bit model feeds to its classifier."""
        x_NI = coarse(codes_NI)
        kinds = sorted(set(zip(labels_N.tolist(), folds_N.tolist(), strict=True)))
        places = {kind: np.flatnonzero((labels_N == kind[0]) & (folds_N == kind[1])) for kind in kinds}
        # float64 products are exact below 2⁵³, and BLAS is many times faster than NumPy's integer product.
        real_NI = x_NI.astype(np.float64)
        products_II = (real_NI.T @ real_NI).astype(np.int64)
        return cls(
            products_II,
            {kind: x_NI[place_M].sum(axis=0) for kind, place_M in places.items()},
            {kind: len(place_M) for kind, place_M in places.items()},
        )

    def __add__(self, other: "FeatureSums") -> "FeatureSums":
        return self._with(other, 1)

    def __sub__(self, other: "FeatureSums") -> "FeatureSums":
        """Remove sums that were added earlier."""
        return self._with(other, -1)

    def _with(self, other: "FeatureSums", sign: int) -> "FeatureSums":
        labelled = dict(self.labelled)
        pictures = dict(self.pictures)
        for kind, x_I in other.labelled.items():
            labelled[kind] = labelled.get(kind, 0) + sign * x_I
            pictures[kind] = pictures.get(kind, 0) + sign * other.pictures[kind]
        kept = sorted(kind for kind, count in pictures.items() if count)
        return FeatureSums(
            self.products_II + other.products_II if sign > 0 else self.products_II - other.products_II,
            {kind: labelled[kind] for kind in kept},
            {kind: pictures[kind] for kind in kept},
            self.scaled + sign * other.scaled,
            self.tenths + sign * other.tenths,
            self.turned + sign * other.turned,
        )

    def with_scale(self, scale: float) -> "FeatureSums":
        """Note the scale that was fitted on these pictures, or 0 for none."""
        scaled = self.count if scale else 0
        return replace(self, scaled=scaled, tenths=round(10 * scale) * scaled)

    @property
    def scale(self) -> float:
        """The mean of the scales that devices have fitted; 0 if none has."""
        return self.tenths / self.scaled / 10 if self.scaled else 0.0

    @property
    def inputs(self) -> int:
        return len(self.products_II)

    @property
    def count(self) -> int:
        """The total number of pictures."""
        return sum(self.pictures.values())

    @property
    def labels(self) -> tuple[int, ...]:
        """The classes that have at least one picture, in ascending order."""
        return tuple(sorted({label for label, _ in self.pictures}))

    @property
    def rows(self) -> tuple[Row, ...]:
        return tuple(Row(label, fold, self.pictures[label, fold]) for label, fold in sorted(self.pictures))

    def of_label(self, label: int) -> int:
        """Count the pictures of one class."""
        return sum(count for (found, _), count in self.pictures.items() if found == label)


def fold_of(picture_CHW: UInt8) -> int:
    """Derive the fold of a picture that has no file of its own, so that its copies end up in the same fold."""
    return sha256(picture_CHW.tobytes()).digest()[0] % FOLDS


def coarse(codes_NI: UInt8) -> Int64:
    """Round 8-bit codes to the features that are summed, int64[N, I]."""
    return (codes_NI.astype(np.int64) + (1 << COARSENESS_BITS - 1)) >> COARSENESS_BITS


def encode(
    sums: FeatureSums,
    backbone: bytes,
    source: bytes,
    model_labelled: bytes = b"",
    *,
    probe: bytes = b"",
    unturned: int = 0,
    plain: bytes = b"",
) -> bytes:
    """Encode the sums, followed by other encoded ones. The result is deterministic on a given machine.

    Raises:
        LocalProtocolError: there are no pictures, or too many.
    """
    header = replace(
        header_of(sums, backbone, source),
        model_labelled_bytes=len(model_labelled),
        unturned=unturned,
        probe_bytes=len(probe),
        plain_bytes=len(plain),
    )
    return encode_with_header(header, sums) + plain + probe + model_labelled


def header_of(sums: FeatureSums, backbone: bytes, source: bytes) -> SumsHeader:
    """Describe sums that nothing follows. Raises LocalProtocolError if there are no pictures."""
    if not sums.count:
        raise LocalProtocolError("sums over no pictures: expected at least one")
    return SumsHeader(backbone, source, sums.inputs, sums.rows, round(10 * sums.scale), turned=sums.turned)


def encode_with_header(header: SumsHeader, sums: FeatureSums) -> bytes:
    triangle = (products_I[at:] for at, products_I in enumerate(sums.products_II))
    values_N = np.concatenate([*triangle, *(sums.labelled[row.label, row.fold] for row in header.rows)])
    return start(MAGIC, to_map(header)) + packed(values_N)


def decode(data: bytes | memoryview) -> tuple[SumsHeader, FeatureSums]:
    """Decode sums and check that real pictures could have produced them.

    Raises:
        RemoteProtocolError: for any bytes that `encode` does not produce.
    """
    header, sums = read(data)
    require_possible(sums)
    return header, sums


def read(data: bytes | memoryview) -> tuple[SumsHeader, FeatureSums]:
    """Decode sums that have already been checked.

    Raises:
        RemoteProtocolError: the bytes are damaged.
    """
    header, reader = read_header(data)
    inputs = header.inputs
    rows = header.rows
    triangle = inputs * (inputs + 1) // 2
    rest = reader.rest()
    own = rest[: max(0, len(rest) - header.plain_bytes - header.probe_bytes - header.model_labelled_bytes)]
    values_N = unpacked(Reader(own), triangle + len(rows) * inputs)
    labelled = values_N[triangle:].reshape(-1, inputs)
    kinds = [(row.label, row.fold) for row in rows]
    sums = FeatureSums(
        symmetric(values_N[:triangle], inputs),
        dict(zip(kinds, labelled, strict=True)),
        {kind: row.pictures for kind, row in zip(kinds, rows, strict=True)},
        turned=header.turned,
    )
    return header, sums.with_scale(header.scale_tenths / 10)


def model_labelled_in(data: bytes) -> bytes:
    """Return the encoded sums of model-labelled pictures that follow these sums. Empty if there are none."""
    size_bytes = read_header(data)[0].model_labelled_bytes
    return data[-size_bytes:] if size_bytes else b""


def plain_in(data: bytes) -> bytes:
    """Return the encoded sums without flipped copies that follow these sums. Empty if there are none."""
    header, _ = read_header(data)
    end = len(data) - header.probe_bytes - header.model_labelled_bytes
    return data[end - header.plain_bytes : end]


def read_header(data: bytes | memoryview) -> tuple[SumsHeader, Reader]:
    """Return the header and a reader positioned after it.

    Raises:
        RemoteProtocolError: the data is not in this format and version.
    """
    head, reader = read_start(data, MAGIC, MAX_HEADER_BYTES)
    header = from_map(SumsHeader, head)
    kinds = [(row.label, row.fold) for row in header.rows]
    if not kinds or kinds != sorted(set(kinds)):
        raise Malformed("rows of sums: expected at least one, each once, in ascending order")
    return header, reader


def start(magic: bytes, head: dict[int, Any]) -> bytes:
    """Encode the preamble: a four-letter magic, the version and a length-prefixed header."""
    header = msgpack.packb(head)
    return magic + struct.pack("<BI", VERSION, len(header)) + header


def read_start(data: bytes | memoryview, magic: bytes, most_bytes: int) -> tuple[dict[int, Any], Reader]:
    """Return the header that `start` wrote, up to `most_bytes` long, and a reader positioned after it.

    Raises:
        RemoteProtocolError: the data is not in this format and version.
    """
    reader = Reader(data)
    reader.expect_format(magic, VERSION, "sums of features")
    (length,) = struct.unpack("<I", reader.take(4, "header length"))
    if length > most_bytes:
        raise Malformed(f"header of {length} bytes: expected at most {most_bytes}")
    return unpack_map(bytes(reader.take(length, "header")), most_bytes), reader


def packed(values_N: Int64) -> bytes:
    """Compress integers in byte planes. The upper planes are mostly zeros, whose blocks need not be made again."""
    bytes_N8 = np.ascontiguousarray(values_N, "<i8").view(np.uint8).reshape(-1, 8)
    used_bits = int(np.bitwise_or.reduce(values_N))
    blocks = []
    checksum = zlib.adler32(b"")
    for at in range(8):
        is_used = used_bits >> 8 * at
        plane = bytes_N8[:, at].copy().data if is_used else bytes(len(values_N))
        blocks.append(_deflated(plane) if is_used else _deflated_zeros(len(plane)))
        checksum = zlib.adler32(plane, checksum)
    return b"".join([_ZLIB_HEADER, *blocks, _LAST_BLOCK, checksum.to_bytes(4)])


def _deflated(plane: bytes | memoryview) -> bytes:
    """Return blocks that others may follow. Looking for more than runs would save 4 % in four times as long."""
    stream = zlib.compressobj(wbits=-zlib.MAX_WBITS, memLevel=6, strategy=zlib.Z_RLE)
    return stream.compress(plane) + stream.flush(zlib.Z_SYNC_FLUSH)


@lru_cache(maxsize=8)
def _deflated_zeros(count: int) -> bytes:
    return _deflated(bytes(count))


def unpacked(reader: Reader, count: int) -> Int64:
    """Decompress int64[count]. Memory use is bounded by `count`, whatever the stream contains."""
    stream = zlib.decompressobj()
    rest: bytes | memoryview = reader.rest()
    planes = list[bytes]()
    try:
        for size in (*[count] * 8, 1):  # the last byte would be one too many
            planes.append(stream.decompress(rest, size) if size else b"")
            rest = stream.unconsumed_tail if size else rest
    except zlib.error as error:
        raise Malformed(f"sums: {error}") from error
    found_bytes = sum(map(len, planes))
    if found_bytes <= 8 * count and not stream.eof:
        raise Incomplete(f"sums: {8 * count} bytes expected, {found_bytes} found")
    if found_bytes != 8 * count or stream.unused_data:
        raise Malformed(f"sums: expected {8 * count} bytes in one zlib stream")
    values_N = np.frombuffer(planes[0], np.uint8).astype("<i8")
    zeros = bytes(count)
    for at in range(1, 8):
        if planes[at] != zeros:
            values_N.view(np.uint8)[at::8] = np.frombuffer(planes[at], np.uint8)
    return values_N.astype(np.int64, copy=False)


def symmetric(triangle_N: Int64, inputs: int) -> Int64:
    """Rebuild P, int64[I, I], from its upper triangle in row order."""
    products_II = np.empty((inputs, inputs), np.int64)
    products_II[~np.tri(inputs, k=-1, dtype=bool)] = triangle_N
    for first in range(0, inputs, _BLOCK_ROWS):
        rows = slice(first, first + _BLOCK_ROWS)
        corner_BB = np.triu(products_II[rows, rows])
        products_II[rows, rows] = corner_BB + np.triu(corner_BB, 1).T
        products_II[rows.stop :, rows] = products_II[rows, rows.stop :].T
    return products_II


def require_possible(sums: FeatureSums) -> None:
    """Raise Malformed if no set of pictures could produce these sums. Such sums would ruin the classifier.

    With 0 ≤ x ≤ m and n pictures: Σx ≤ m·n, Σx ≤ Σx² ≤ m·Σx, and P is at least s·sᵀ/n, s being the sum of x.
    Turned copies are rounded in another way, which may exceed the limits of P by up to 4·m for each picture.
    """
    if sums.turned > sums.count:
        raise _impossible("more turned pictures than pictures")
    total_I = np.zeros(sums.inputs, np.int64)
    for kind, x_I in sums.labelled.items():
        if int(x_I.min()) < 0 or int(x_I.max()) > MAX_FEATURE * sums.pictures[kind]:
            raise _impossible(f"class {kind[0]} has a sum outside 0 to {MAX_FEATURE} per picture")
        total_I += x_I
    squares_I = sums.products_II.diagonal()
    slack = 4 * MAX_FEATURE * sums.turned
    is_outside_I = (squares_I < total_I) | (squares_I > MAX_FEATURE * total_I + slack)
    if is_outside_I.any() or int(sums.products_II.min()) < -slack:
        raise _impossible("squares are inconsistent with the sums")
    spread_II = np.outer(-total_I / sums.count, total_I)
    spread_II += sums.products_II
    spread_II[np.diag_indices(sums.inputs)] += 1e-6 * max(1.0, float(squares_I.sum()))
    if not is_positive_definite(spread_II):
        raise _impossible("a variance below 0")


def is_positive_definite(matrix_II: npt.NDArray[np.float64]) -> bool:
    """Try to overwrite a symmetric matrix with its Cholesky factor. NumPy's own takes twice as long."""
    for first in range(0, len(matrix_II), _BLOCK_ROWS):
        rows = slice(first, first + _BLOCK_ROWS)
        rest_BJ = matrix_II[rows, first:] - matrix_II[:first, rows].T @ matrix_II[:first, first:]
        try:
            corner_BB = np.linalg.cholesky(rest_BJ[:, : len(rest_BJ)])
        except np.linalg.LinAlgError:
            return False
        matrix_II[rows, first:] = np.linalg.inv(corner_BB) @ rest_BJ
    return True


def _impossible(why: str) -> RemoteProtocolError:
    return Malformed(f"impossible feature sums: {why}")
