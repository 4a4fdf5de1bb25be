"""Weight patches, which build a blob from the weights of a model file that the device already has (BF-260 to BF-262).

A fine-tuned file, another rung's file and a training's base share few bytes with that file, but nearly the same weights
on another scale. Each weight is therefore predicted from its counterpart v, and only the error is sent:

    x = ±2¹⁶·v + spread·dither        prediction = clip(⌊(|slope|·x + offset) / 2³²⌋, 0, 2^bits − 1)

Each output channel has its own slope, which gives v its sign. All arithmetic is on integers, so every machine gets the
same bytes. Errors are deflated, because the range coder is slow on ARM.

Shapes: O output channels, X the inputs of one output, N = O·X, R some of the O.
"""

import struct
import zlib
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.codec import bitpack
from bitfleet.protocol.codec.rotation import stream
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Int8, UInt8
from bitfleet.protocol.operators import onnx_file
from bitfleet.protocol.operators.onnx_file import Tensor
from bitfleet.protocol.wire.reader import Reader, inflate, read_varint, varint

MAGIC: Final = b"BFWP"
VERSION: Final = 1
CAPABILITY: Final = "weight-patch"
"""Among `Birth.codecs`: the device asks for weight patches."""
MAX_SOURCES: Final = 8
"""How many files a device may name. Ours have two installed models, and four files for features."""
MAX_COLUMNS: Final = 1 << 16
"""The widest network has 36,864 inputs for one output."""
WIDTHS: Final = (1, 2, 4, 8)
ONE: Final = 1 << 16
"""The unit of x and of slopes."""
_MAX_TEXT: Final = 255
_BLOCK: Final = 1 << 16
"""Weights that are predicted together. Each takes eight bytes several times."""
_FIELDS: Final = struct.Struct("<BBBBq")
_MAX_OFFSET: Final = 1 << 62

Int64 = npt.NDArray[np.int64]


@dataclass(frozen=True, slots=True)
class Matrix:
    """How a blob stores a layer's weights. A stored number XOR `flip` is its level, counted from the lowest."""

    rows: int
    columns: int
    bits: int
    flip: int

    @property
    def count(self) -> int:
        return self.rows * self.columns

    @property
    def size_bytes(self) -> int:
        return bitpack.packed_bytes(self.count, self.bits)

    def unpacked(self, data: bytes | memoryview) -> UInt8:
        return bitpack.unpack(Reader(data), self.count, self.bits).reshape(self.rows, self.columns)

    def blocks(self) -> Iterator[slice]:
        rows = _BLOCK // self.columns
        return (slice(first, min(first + rows, self.rows)) for first in range(0, self.rows, rows))


@dataclass(frozen=True, slots=True)
class Prediction:
    """A matrix, and how it follows from the source's `constant`. Without one, v is 0."""

    matrix: Matrix
    constant: str
    constant_bits: int
    spread: int
    offset: int
    slopes_O: Int64

    def levels(self, constants: Mapping[str, Tensor]) -> UInt8:
        matrix = self.matrix
        values_OX = values_of(constants, self.constant, self.constant_bits, matrix)
        levels_OX = np.empty(values_OX.shape, np.uint8)
        for rows in matrix.blocks():
            slopes_R1 = self.slopes_O[rows, None]
            scaled_RX = values_OX[rows].astype(np.int64) * (ONE * slopes_R1) + np.int64(self.offset)
            if self.spread:
                scaled_RX += dither(rows, matrix.columns) * (self.spread * np.abs(slopes_R1))
            levels_OX[rows] = np.clip(scaled_RX >> 32, 0, (1 << matrix.bits) - 1)
        return levels_OX


def dither(rows: slice, columns: int) -> npt.NDArray[np.int16]:
    """Return an odd number from −255 to 255 for each weight in these rows of a layer."""
    start = rows.start * columns
    stop = rows.stop * columns
    bytes_N = stream(0, start // 8, -(-stop // 8)).astype("<u8", copy=False).view(np.uint8)
    return 2 * bytes_N[start % 8 :][: stop - start].astype(np.int16).reshape(-1, columns) - 255


def values_of(constants: Mapping[str, Tensor], name: str, bits: int, matrix: Matrix) -> Int8:
    """Return the integer weights in a source's constant, or zeros for no name. Raises RemoteProtocolError."""
    if not name:
        return np.zeros((matrix.rows, matrix.columns), np.int8)
    if name not in constants or bits not in WIDTHS:
        raise Malformed(f"weight patch: the source has no constant {name!r} of {bits} bits")
    stored_OX = Matrix(matrix.rows, matrix.columns, bits, 0).unpacked(constants[name].raw)
    if bits <= 2:  # these grids have only odd integers
        return 2 * stored_OX.view(np.int8) - np.int8((1 << bits) - 1)
    return (stored_OX << np.uint8(8 - bits)).view(np.int8) >> np.int8(8 - bits)


def source_name(file: bytes) -> str:
    """Name a model file's weights, which its versions with other classifiers share. Empty if it has no backbone."""
    facts = onnx_file.metadata(file)
    return f"{facts['bitfleet.backbone']}-{facts['bitfleet.precision']}" if "bitfleet.backbone" in facts else ""


def encode(source: bytes, result: bytes, predictions: Iterable[tuple[int, Prediction]]) -> bytes:
    """Encode `result`, given where its matrices start, in order. `source` is a model file, or empty."""
    constants = onnx_file.Model(source).constants
    parts = [MAGIC, bytes([VERSION]), _sized(source_name(source).encode())]
    done = 0
    for start, prediction in predictions:
        matrix = prediction.matrix
        levels_OX = matrix.unpacked(memoryview(result)[start:]) ^ np.uint8(matrix.flip)
        errors = _packed(levels_OX - prediction.levels(constants), matrix.bits)
        parts += _deflated(result[done:start]), _written(prediction)
        parts.append(min(_deflated(errors, zlib.Z_RLE), _deflated(errors, zlib.Z_HUFFMAN_ONLY), key=len))
        done = start + matrix.size_bytes
    return b"".join([*parts, _deflated(result[done:])])


def source_of(patch: bytes) -> str:
    """Return the `source_name` of the file that a patch needs, which is empty for none. Raises RemoteProtocolError."""
    return _read_head(Reader(patch))


def apply(source: bytes, patch: bytes, most_bytes: int) -> bytes:
    """Return the blob, which has at most `most_bytes`. The caller checks its digest, and that of `source`.

    Raises:
        RemoteProtocolError: the patch is damaged, or does not fit the source.
    """
    _read_head(reader := Reader(patch))
    constants = onnx_file.Model(source).constants
    result = bytearray(_inflated(reader, most_bytes))
    while reader.peek(1) is not None:
        prediction = _read_prediction(reader, most_bytes - len(result))
        matrix = prediction.matrix
        levels_OX = matrix.unpacked(_inflated(reader, matrix.size_bytes)) + prediction.levels(constants)
        result += _packed(levels_OX ^ np.uint8(matrix.flip), matrix.bits)
        result += _inflated(reader, most_bytes - len(result))
    return bytes(result)


def _read_head(reader: Reader) -> str:
    reader.expect_format(MAGIC, VERSION, "a weight patch")
    return _read_text(reader)


def _written(prediction: Prediction) -> bytes:
    matrix = prediction.matrix
    fields = _FIELDS.pack(matrix.bits, matrix.flip, prediction.constant_bits, prediction.spread, prediction.offset)
    slopes = _deflated(prediction.slopes_O.astype("<i4").tobytes())
    return varint(matrix.rows) + varint(matrix.columns) + fields + _sized(prediction.constant.encode()) + slopes


def _read_prediction(reader: Reader, most_bytes: int) -> Prediction:
    rows = read_varint(reader, MAX_COLUMNS, "rows")
    columns = read_varint(reader, MAX_COLUMNS, "columns")
    bits, flip, constant_bits, spread, offset = _FIELDS.unpack(reader.take(_FIELDS.size, "prediction"))
    matrix = Matrix(rows, columns, bits, flip)
    if bits not in WIDTHS or not 0 < matrix.size_bytes <= most_bytes:
        raise Malformed(f"{rows}×{columns} weights of {bits} bits: expected {WIDTHS} bits, and 1 to {most_bytes} bytes")
    if abs(offset) > _MAX_OFFSET:
        raise Malformed(f"offset {offset}: expected within ±{_MAX_OFFSET}")
    constant = _read_text(reader)
    slopes = Reader(_inflated(reader, 4 * rows)).take(4 * rows, "slopes")
    return Prediction(matrix, constant, constant_bits, spread, offset, np.frombuffer(slopes, "<i4").astype(np.int64))


def _packed(numbers_OX: UInt8, bits: int) -> bytes:
    return bitpack.pack(numbers_OX.reshape(-1) & np.uint8((1 << bits) - 1), bits)


def _sized(data: bytes) -> bytes:
    return varint(len(data)) + data


def _read_text(reader: Reader) -> str:
    return str(reader.take(read_varint(reader, _MAX_TEXT, "length of a name"), "name"), "utf-8", "replace")


def _deflated(data: bytes, strategy: int = zlib.Z_DEFAULT_STRATEGY) -> bytes:
    deflater = zlib.compressobj(strategy=strategy)
    return _sized(deflater.compress(data) + deflater.flush())


def _inflated(reader: Reader, most_bytes: int) -> bytes:
    deflated = reader.take(read_varint(reader, 1 << 31, "length of a stream"), "stream")
    return inflate(deflated, most_bytes, "weight patch")
