"""A file that holds several precisions of a network with nested codes. A device extracts the one it needs.

Weights are stored once, at 8 bits. Their leading bits are the codes of every narrower width (`protocol.model.weights`).
The rest of each precision's ONNX file is stored separately, so `Nested.cut` can rebuild that file byte for byte without
the exporter or an ONNX library.

Layout: `BFN`, version byte 2, then the network's spec and the precisions joined by `+`, each after its uint16 length,
and two zlib streams, each after its uint32 length. Numbers are little-endian.

    codes    int8[O, …] of every layer with weights, in the order of the table
    rest     per precision: for every such layer, what folding does to each channel's codes (`Grid.folded`; 2 bits: 0
             dead, 1 unchanged, 2 negated); then the file, alternating between bytes prefixed by a uint32 length and
             the uint16 number of the run of weights that follows (`Grid.stored`, layer by layer), 65535 at the end

The file contains no digest. Each extracted model has the same digest as a direct export.
"""

import struct
import zlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final

import numpy as np

from bitfleet.protocol import networks
from bitfleet.protocol.codec import bitpack
from bitfleet.protocol.errors import Malformed, Unsupported
from bitfleet.protocol.model.architecture import Architecture, Kind, Layer
from bitfleet.protocol.model.precision import Int8, Precision, join, parse_several
from bitfleet.protocol.model.weights import grid_of, leading_bits, require_nested
from bitfleet.protocol.wire.reader import Reader, inflate

MAGIC: Final = b"BFN"
VERSION: Final = 2
WIDEST: Final = Precision(8, 8)
EFFECT_BITS: Final = 2
EFFECTS: Final = np.array([0, 1, -1], np.int8)
END: Final = 0xFFFF
_REST_OF_CHANNEL: Final = 64
_REST_OF_ROW: Final = 8192
_REST_OF_FILE: Final = 1 << 16
"""Upper bounds on the bytes that a file needs in addition to its weights."""


@dataclass(frozen=True, slots=True)
class Rest:
    """A precision's file without its weights.

    Attributes:
        effects: the effect of folding on each layer with weights, int8[O].
        pieces: literal bytes, each with the number of the run of weights that follows.
    """

    effects: Sequence[Int8]
    pieces: Sequence[tuple[bytes | memoryview, int]]


@dataclass(frozen=True)
class Nested:
    """A network at several precisions.

    Attributes:
        architecture: its table.
        codes: the 8-bit codes of each layer with weights, int8[O, …].
        rests: each precision's file without its weights.
    """

    architecture: Architecture
    codes: Sequence[Int8] = field(repr=False)
    rests: Mapping[Precision, Rest] = field(repr=False)

    def cut(self, precision: Precision) -> bytes:
        """Extract the ONNX file of one precision.

        Raises:
            Unsupported: the file does not contain this precision.
        """
        if precision not in self.rests:
            raise Unsupported(f"precision {precision}: the nested file holds {join(self.rests)}")
        rest = self.rests[precision]
        runs = list(runs_of(self.architecture, precision, self.codes, rest.effects))
        return b"".join(
            part for piece, number in rest.pieces for part in (piece, runs[number] if number < END else b"")
        )

    def to_bytes(self) -> bytes:
        texts = (text.encode() for text in (self.architecture.spec, join(self.rests)))
        # Codes repeat only by chance, so searching for matches would waste half a second.
        packer = zlib.compressobj(strategy=zlib.Z_HUFFMAN_ONLY)
        codes = b"".join([*(packer.compress(codes_OX.tobytes()) for codes_OX in self.codes), packer.flush()])
        rests = zlib.compress(b"".join(part for rest in self.rests.values() for part in _rest_bytes(rest)), level=9)
        return b"".join(
            [
                MAGIC,
                bytes([VERSION]),
                *(struct.pack("<H", len(text)) + text for text in texts),
                *(struct.pack("<I", len(stream)) + stream for stream in (codes, rests)),
            ]
        )

    @classmethod
    def parse(cls, data: bytes | memoryview) -> "Nested":
        """Read what `to_bytes` wrote.

        Raises:
            RemoteProtocolError: the data is not a valid nested file.
        """
        reader = Reader(data)
        magic = bytes(reader.take(len(MAGIC), "magic"))
        version = reader.byte("version")
        if (magic, version) != (MAGIC, VERSION):
            raise Unsupported(f"nested file of magic {magic.hex()} and version {version}: expected {MAGIC.hex()} and 2")
        architecture = networks.parse(_read_text(reader, "architecture"))
        precisions = parse_several(_read_text(reader, "precisions"))
        require_nestable(architecture, precisions)
        layers = weighted(architecture)
        codes = Reader(_inflated(reader, architecture.parameters, "codes"))
        rests = Reader(_inflated(reader, _most_of_rest(architecture) * len(precisions), "files without weights"))
        reader.finish()
        codes_OX = [_read_codes(codes, architecture, layer) for layer in layers]
        codes.finish()
        nested = cls(architecture, codes_OX, {precision: _read_rest(rests, layers) for precision in precisions})
        rests.finish()
        for precision, rest in nested.rests.items():
            _check_runs(architecture, precision, rest)
        return nested


def weighted(architecture: Architecture) -> list[Layer]:
    """Return the layers that have weights."""
    return [layer for layer in architecture.layers if layer.weight_shape is not None]


def runs_of(
    architecture: Architecture, precision: Precision, codes: Sequence[Int8], effects: Sequence[Int8]
) -> Iterator[bytes]:
    """Derive the runs of weight bytes in the file of `precision` from the 8-bit codes, layer by layer."""
    for layer, codes_OX, effect_O in zip(weighted(architecture), codes, effects, strict=True):
        grid = grid_of(architecture, layer, precision)
        folded_OX = grid.folded(leading_bits(codes_OX, grid.bits), effect_O)
        yield from grid.stored(folded_OX.T if layer.kind is Kind.LINEAR else folded_OX)


def require_nestable(architecture: Architecture, precisions: Sequence[Precision]) -> None:
    """Raise Unsupported unless one file can hold these precisions of this network."""
    if not architecture.nested:
        raise Unsupported(f"architecture {architecture.spec}: expected one with codes=nested")
    for precision in precisions:
        if precision.weight_bits > 8 or precision.activation_bits > 8:
            raise Unsupported(f"precision {precision}: a nested file holds integer precisions")
        require_nested(precision.weight_bits)


def _most_of_rest(architecture: Architecture) -> int:
    channels = sum(layer.out_shape[0] for layer in architecture.layers)
    return _REST_OF_CHANNEL * channels + _REST_OF_ROW * len(architecture.layers) + _REST_OF_FILE


def _rest_bytes(rest: Rest) -> Iterator[bytes | memoryview]:
    for effect_O in rest.effects:
        yield bitpack.pack((effect_O % 3).astype(np.uint8), EFFECT_BITS)  # −1 becomes 2
    for piece, number in rest.pieces:
        yield struct.pack("<I", len(piece))
        yield piece
        yield struct.pack("<H", number)


def _read_text(reader: Reader, what: str) -> str:
    (length,) = struct.unpack("<H", reader.take(2, f"length of the {what}"))
    return bytes(reader.take(length, what)).decode("ascii", errors="replace")


def _inflated(reader: Reader, limit: int, what: str) -> bytes:
    (length,) = struct.unpack("<I", reader.take(4, f"length of the {what}"))
    return inflate(reader.take(length, what), limit, what)


def _read_codes(reader: Reader, architecture: Architecture, layer: Layer) -> Int8:
    shape = layer.weight_shape
    grid = grid_of(architecture, layer, WIDEST)
    assert shape is not None  # only layers with weights come here
    count = int(np.prod(shape, dtype=np.int64))
    codes_OX = np.frombuffer(reader.take(count, f"{layer.name}.codes"), np.int8).reshape(shape)
    if not grid.holds(codes_OX):
        raise Malformed(f"{layer.name}.codes: expected integers within ±{grid.largest}")
    return codes_OX


def _read_rest(reader: Reader, layers: Sequence[Layer]) -> Rest:
    effects = []
    for layer in layers:
        effect_O = bitpack.unpack(reader, layer.out_shape[0], EFFECT_BITS)
        if int(effect_O.max()) >= len(EFFECTS):
            raise Malformed(f"{layer.name}.effect holds {effect_O.max()}: expected 0 to {len(EFFECTS) - 1}")
        effects.append(EFFECTS[effect_O])
    pieces: list[tuple[memoryview, int]] = []
    while not pieces or pieces[-1][1] != END:
        (length,) = struct.unpack("<I", reader.take(4, "length of a piece"))
        piece = reader.take(length, "piece of a file")
        pieces.append((piece, struct.unpack("<H", reader.take(2, "number of a run"))[0]))
    return Rest(effects, pieces)


def _check_runs(architecture: Architecture, precision: Precision, rest: Rest) -> None:
    """Check that no run is used twice. Otherwise a tiny file could expand to the same megabytes many times over."""
    count = sum(len(grid_of(architecture, layer, precision).shifts) for layer in weighted(architecture))
    numbers = [number for _, number in rest.pieces if number != END]
    if len(set(numbers)) < len(numbers) or any(number >= count for number in numbers):
        raise Malformed(f"file of {precision}: expected each of {count} runs of weights at most once")
