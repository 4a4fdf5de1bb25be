"""Probes: the sums from which a fleet finds out which turns keep its classes (BF-251).

A probe has Σ x for each class and fold, of the plain pictures and under each turn. A picture's fold follows from its
pixels, so the total does not depend on how the pictures are divided among devices. It may also say what flipped copies
gain in the device's own cross-validation (BF-253).

Layout: as that of feature sums, with `BFTP`, a `ProbeHeader`, and int64[rows, 4, I].
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from typing import Final

import numpy as np

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.feature_sums import MAX_FEATURE, MAX_HEADER_BYTES, Int64, Row, SumsHeader, coarse
from bitfleet.protocol.classifier.flips import Turn
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire import schema
from bitfleet.protocol.wire.messages import MAX_CLASSES

MAGIC: Final = b"BFTP"
FOLDS: Final = 4
ORIENTATIONS: Final = 4
"""Plain, and then each `Turn` in order. A turn that the input's shape rules out has sums of 0."""


_VALIDATED: Final = (Turn.HORIZONTAL, Turn.VERTICAL, Turn.BOTH, Turn.ALL)
"""The sets of flips that a fleet may choose."""
_MOST_GAIN: Final = 4.0
"""Far more than a picture's squared error."""
_GAIN: Final = schema.Real(0, 2 * _MOST_GAIN)


@dataclass(frozen=True, slots=True)
class _MeanGains:
    """A cell's `gains` per picture, plus `_MOST_GAIN`."""

    horizontal: float = schema.key(1, _GAIN)
    vertical: float = schema.key(2, _GAIN)
    both: float = schema.key(3, _GAIN)
    all: float = schema.key(4, _GAIN)


@dataclass(frozen=True, slots=True)
class ProbeHeader:
    """The rows, sorted by class and fold. Earlier agents send no gains."""

    rows: tuple[Row, ...] = schema.key(1, schema.Sequence(schema.Record(Row), MAX_CLASSES * FOLDS))
    gains: tuple[_MeanGains, ...] = schema.key(
        2, schema.Sequence(schema.Record(_MeanGains), MAX_CLASSES * FOLDS), default=()
    )


@dataclass(frozen=True, slots=True)
class Cell:
    """The pictures of one class in one fold. `gains` has what each set of flips takes off their validation error."""

    label: int
    fold: int
    pictures: int
    sums_VI: Int64
    gains: Mapping[Turn, float] = field(default_factory=dict)

    def __add__(self, other: "Cell") -> "Cell":
        gains = {flips: self.gains.get(flips, 0) + other.gains.get(flips, 0) for flips in {*self.gains, *other.gains}}
        return Cell(self.label, self.fold, self.pictures + other.pictures, self.sums_VI + other.sums_VI, gains)


def of_picture(codes_VI: UInt8, label: int, pixel_fold: int) -> Cell:
    return Cell(label, pixel_fold % FOLDS, 1, coarse(codes_VI))


def total(cells: Iterable[Cell]) -> list[Cell]:
    """Add up the cells of the same class and fold, and sort them."""
    found = dict[tuple[int, int], Cell]()
    for cell in cells:
        kind = cell.label, cell.fold
        before = found.get(kind)
        found[kind] = before + cell if before else cell
    return [found[kind] for kind in sorted(found)]


def encode(cells: Sequence[Cell]) -> bytes:
    """Encode a `total`. Empty without cells."""
    if not cells:
        return b""
    header = ProbeHeader(tuple(Row(cell.label, cell.fold, cell.pictures) for cell in cells))
    if any(cell.gains for cell in cells):
        header = replace(header, gains=tuple(map(_mean_gains, cells)))
    values_N = np.concatenate([cell.sums_VI.ravel() for cell in cells])
    return feature_sums.start(MAGIC, schema.to_map(header)) + feature_sums.packed(values_N)


def found_in(data: bytes) -> list[Cell]:
    """Decode the probe that follows encoded feature sums, if there is one.

    Raises:
        RemoteProtocolError: it is damaged, or the pictures of the sums cannot have produced it.
    """
    sums, _ = feature_sums.read_header(data)
    if not sums.probe_bytes:
        return []
    end = len(data) - sums.model_labelled_bytes
    head, reader = feature_sums.read_start(data[end - sums.probe_bytes : end], MAGIC, MAX_HEADER_BYTES)
    header = schema.from_map(ProbeHeader, head)
    rows = header.rows
    _require_within(rows, sums)
    values_N = feature_sums.unpacked(reader, len(rows) * ORIENTATIONS * sums.inputs)
    pairs = zip(rows, values_N.reshape(-1, ORIENTATIONS, sums.inputs), strict=True)
    cells = [Cell(row.label, row.fold, row.pictures, sums_VI) for row, sums_VI in pairs]
    if any(cell.sums_VI.min() < 0 or cell.sums_VI.max() > MAX_FEATURE * cell.pictures for cell in cells):
        raise Malformed(f"impossible probe: a sum outside 0 to {MAX_FEATURE} per picture")
    if len(header.gains) not in {0, len(rows)}:
        raise Malformed(f"probe with gains for {len(header.gains)} rows: expected none, or {len(rows)}")
    return list(map(_with_gains, cells, header.gains)) or cells


def _mean_gains(cell: Cell) -> _MeanGains:
    means = np.array([cell.gains.get(flips, 0.0) for flips in _VALIDATED]) / cell.pictures
    return _MeanGains(*(means.clip(-_MOST_GAIN, _MOST_GAIN) + _MOST_GAIN).tolist())


def _with_gains(cell: Cell, means: _MeanGains) -> Cell:
    totals = ((mean - _MOST_GAIN) * cell.pictures for mean in astuple(means))
    return replace(cell, gains=dict(zip(_VALIDATED, totals, strict=True)))


def _require_within(rows: Sequence[Row], sums: SumsHeader) -> None:
    kinds = [(row.label, row.fold) for row in rows]
    if not kinds or kinds != sorted(set(kinds)) or any(row.fold >= FOLDS for row in rows):
        raise Malformed(f"rows of a probe: expected at least one, each once, in ascending order and {FOLDS} folds")
    if feature_sums.by_label(rows) - feature_sums.by_label(sums.rows):
        raise Malformed("impossible probe: it has pictures that the feature sums lack")
