"""Turns: the ways to mirror a picture that may keep its class (BF-250), and the probes that find out which do.

In feature sums, a picture and its turned copies together count as one picture. With n orientations x₀ … xₙ₋₁,

    mean of x·xᵀ  =  m·mᵀ + Σ dₖ·dₖᵀ        m = mean of x        dₖ = (x₀ + … + xₖ₋₁ − k·xₖ) / √(n·k·(k + 1))

for k from 1 to n − 1 (Helmert's contrasts). So m takes the place of the picture's features, and the d only add to P.
Both are rounded for each picture, so that these sums are exact, and have the unit and the size of plain ones.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from enum import IntFlag
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import feature_sums
from bitfleet.protocol.classifier.feature_sums import (
    COARSENESS_BITS,
    MAX_FEATURE,
    MAX_HEADER_BYTES,
    FeatureSums,
    Int64,
    Row,
    SumsHeader,
    coarse,
)
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import UInt8
from bitfleet.protocol.wire import schema
from bitfleet.protocol.wire.messages import MAX_CLASSES

CAPABILITY: Final = "turns"
"""A device that supports `Offer.turns` lists this among its codecs."""
BY_LABEL: Final = "turns"
IN_WORDS: Final = "turns_in_words"
"""The keys in a model file's metadata."""


class Turn(IntFlag):
    """A set of turns. The values are on the wire."""

    NONE = 0
    HORIZONTAL = 1
    VERTICAL = 2
    DIAGONAL = 4
    BOTH = HORIZONTAL | VERTICAL
    ALL = BOTH | DIAGONAL


def possible(shape: Sequence[int]) -> Turn:
    """Return the turns that keep the shape of a picture."""
    return Turn.ALL if shape[-2] == shape[-1] else Turn.BOTH


def turned(pictures: UInt8, turns: Turn) -> UInt8:
    """Apply each of the turns to the last two axes."""
    if Turn.HORIZONTAL in turns:
        pictures = pictures[..., ::-1]
    if Turn.VERTICAL in turns:
        pictures = pictures[..., ::-1, :]
    if Turn.DIAGONAL in turns:
        pictures = pictures.swapaxes(-1, -2)
    return np.ascontiguousarray(pictures)


def of_pictures(by_label: Sequence[int], labels_N: Int64, shape: Sequence[int]) -> Int64:
    """Return each picture's turns. Labels beyond the list have none."""
    turns_K = np.array([*by_label, 0], np.int64) & int(possible(shape))
    return turns_K[labels_N.clip(max=len(by_label))]


def sums_of(codes_VNI: UInt8, labels_N: Int64, folds_N: Int64) -> FeatureSums:
    """Like `FeatureSums.of`, for V orientations of each picture."""
    means_NI, contrasts_DI = means_and_contrasts(codes_VNI)
    sums = FeatureSums.of(means_NI, labels_N, folds_N)
    if len(codes_VNI) == 1:
        return sums
    products_II = sums.products_II + (contrasts_DI.T @ contrasts_DI).astype(np.int64)
    return replace(sums, products_II=products_II, turned=sums.count)


def means_and_contrasts(codes_VNI: UInt8) -> tuple[UInt8, npt.NDArray[np.float64]]:
    """Return m as codes, and the d in the unit of feature sums: first d₁ of all pictures, then d₂ and so on."""
    count = len(codes_VNI)
    totals_VNI = codes_VNI.cumsum(axis=0, dtype=np.int16)
    k = np.arange(1.0, count)[:, None, None]
    contrasts = (totals_VNI[:-1] - k * codes_VNI[1:]) / (np.sqrt(count * k * (k + 1)) * (1 << COARSENESS_BITS))
    return (totals_VNI[-1] // count).astype(np.uint8), np.rint(contrasts).reshape(-1, codes_VNI.shape[-1])


def facts(by_label: Sequence[int], in_words: str) -> dict[str, str]:
    return {BY_LABEL: "".join(map(str, by_label)), IN_WORDS: in_words}


def in_facts(found: Mapping[str, str]) -> tuple[int, ...]:
    """Return the turns by label that a model file was solved with."""
    digits = found.get(BY_LABEL, "")
    return tuple(map(int, digits)) if digits.isdecimal() else ()


# --- Probes ---
# These are the sums from which a fleet finds out which turns keep its classes (BF-251).
#
# A probe has Σ x for each class and fold of a sample, of the plain pictures and under each turn. A picture's fold
# follows from its pixels, so it is the same on every device. A probe may also say what flipped copies gain in the
# device's own cross-validation (BF-253).
#
# Layout: as that of feature sums, with `BFTP`, a `ProbeHeader`, and int64[rows, 4, I].

PROBE_MAGIC: Final = b"BFTP"
PROBE_FOLDS: Final = 4
ORIENTATIONS: Final = 4
"""Plain, and then each `Turn` in order. A turn that the input's shape rules out has sums of 0."""


VALIDATED_FLIPS: Final = (Turn.HORIZONTAL, Turn.VERTICAL, Turn.BOTH, Turn.ALL)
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
    """The rows, sorted by class and fold. The gains are optional."""

    rows: tuple[Row, ...] = schema.key(1, schema.Sequence(schema.Record(Row), MAX_CLASSES * PROBE_FOLDS))
    gains: tuple[_MeanGains, ...] = schema.key(
        2, schema.Sequence(schema.Record(_MeanGains), MAX_CLASSES * PROBE_FOLDS), default=()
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


def cell_of_picture(codes_VI: UInt8, label: int, pixel_fold: int) -> Cell:
    return Cell(label, pixel_fold % PROBE_FOLDS, 1, coarse(codes_VI))


def add_cells(cells: Iterable[Cell]) -> list[Cell]:
    """Add up the cells of the same class and fold, and sort them."""
    found = dict[tuple[int, int], Cell]()
    for cell in cells:
        kind = cell.label, cell.fold
        before = found.get(kind)
        found[kind] = before + cell if before else cell
    return [found[kind] for kind in sorted(found)]


def encode_probe(cells: Sequence[Cell]) -> bytes:
    """Encode a `add_cells`. Empty without cells."""
    if not cells:
        return b""
    header = ProbeHeader(tuple(Row(cell.label, cell.fold, cell.pictures) for cell in cells))
    if any(cell.gains for cell in cells):
        header = replace(header, gains=tuple(map(_mean_gains, cells)))
    values_N = np.concatenate([cell.sums_VI.ravel() for cell in cells])
    return feature_sums.start(PROBE_MAGIC, schema.to_map(header)) + feature_sums.packed(values_N)


def probe_in(data: bytes) -> list[Cell]:
    """Decode the probe that follows encoded feature sums, if there is one.

    Raises:
        RemoteProtocolError: it is damaged, or the pictures of the sums cannot have produced it.
    """
    sums, _ = feature_sums.read_header(data)
    if not sums.probe_bytes:
        return []
    end = len(data) - sums.model_labelled_bytes
    head, reader = feature_sums.read_start(data[end - sums.probe_bytes : end], PROBE_MAGIC, MAX_HEADER_BYTES)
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
    means = np.array([cell.gains.get(flips, 0.0) for flips in VALIDATED_FLIPS]) / cell.pictures
    return _MeanGains(*(means.clip(-_MOST_GAIN, _MOST_GAIN) + _MOST_GAIN).tolist())


def _with_gains(cell: Cell, means: _MeanGains) -> Cell:
    totals = ((mean - _MOST_GAIN) * cell.pictures for mean in astuple(means))
    return replace(cell, gains=dict(zip(VALIDATED_FLIPS, totals, strict=True)))


def _require_within(rows: Sequence[Row], sums: SumsHeader) -> None:
    kinds = [(row.label, row.fold) for row in rows]
    if not kinds or kinds != sorted(set(kinds)) or any(row.fold >= PROBE_FOLDS for row in rows):
        raise Malformed(
            f"rows of a probe: expected at least one, each once, in ascending order and {PROBE_FOLDS} folds"
        )
    if feature_sums.by_label(rows) - feature_sums.by_label(sums.rows):
        raise Malformed("impossible probe: it has pictures that the feature sums lack")
