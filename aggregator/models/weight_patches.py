"""Make weight patches (`protocol.model.weight_patch`), from which a device rebuilds a file with one that it has."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace
from functools import lru_cache
from hashlib import sha256
from math import inf, prod
from threading import Lock
from typing import Final

import numpy as np
from sqlalchemy import select

from bitfleet.aggregator.models import forgotten
from bitfleet.aggregator.models.backbone import spread_of
from bitfleet.aggregator.storage.blobs import BlobError, BlobReader
from bitfleet.aggregator.storage.store import JobSession, Store
from bitfleet.aggregator.storage.tables import BaseStep, Export, Model
from bitfleet.protocol import networks
from bitfleet.protocol.codec import payload
from bitfleet.protocol.codec.recipe import Recipe
from bitfleet.protocol.model import weight_patch
from bitfleet.protocol.model.architecture import Role
from bitfleet.protocol.model.precision import Precision, UInt8
from bitfleet.protocol.model.rungs import DEFAULT_RUNG_COUNT, parse_rung, precision_of
from bitfleet.protocol.model.weight_patch import MAX_COLUMNS, ONE, WIDTHS, Matrix, Prediction
from bitfleet.protocol.model.weights import grid_of
from bitfleet.protocol.operators import onnx_file

# --- finding the weights in a blob, and fitting their prediction ---
# A poor fit only makes a patch larger. Shapes: O output channels, X the inputs of one output, R some of the O.

SAMPLE_ROWS: Final = 8
"""Sources and spreads are compared on this many channels of each layer."""
OWN_SLOPE: Final = 16.0
"""A slope takes about two bytes. A channel gets its own if that saves the squared error of this many weights."""
_SUFFIXES: Final = ("", "/int4", "/0/bytes")
"""Of the constants in which `export.writer` stores weights."""


@dataclass(frozen=True, slots=True)
class _Stored:
    """A layer's weights in a blob. `zero` is the level that stands for 0, and `constant` their name in a model file."""

    matrix: Matrix
    data: bytes | memoryview
    zero: float
    constant: str = ""

    def levels(self) -> UInt8:
        return self.matrix.unpacked(self.data) ^ np.uint8(self.matrix.flip)

    def sample(self) -> "_Stored":
        return replace(self, matrix=replace(self.matrix, rows=min(SAMPLE_ROWS, self.matrix.rows)))


class Source:
    """A model file that a device has, or no bytes."""

    def __init__(self, file: bytes) -> None:
        self._file = file
        self._constants = onnx_file.Model(file).constants
        self._layers = dict(_in_file(file)) if file else {}

    def patch_for(self, blob: bytes) -> bytes:
        """Encode a model file, or the first step of a training."""
        found = sorted((blob.find(stored.data), name, stored) for name, stored in _in_blob(blob))
        predictions = []
        done = 0
        for start, name, stored in found:
            if start >= done:  # layers with equal weights are found in the same place
                predictions.append((start, self._fitted(stored, *self._best_for(name, stored))))
                done = start + stored.matrix.size_bytes
        return weight_patch.encode(self._file, blob, predictions)

    def estimated_bits(self, blob: bytes) -> float:
        """Estimate the size of a blob's weights in a patch."""
        layers = _in_blob(blob)
        return sum(each.matrix.count * self._entropy(each, *self._best_for(name, each)) for name, each in layers)

    def _best_for(self, name: str, wanted: _Stored) -> tuple[_Stored | None, int]:
        """Return the layer to predict from, and the spread that the wanted weights seem to have."""
        own = self._layers.get(name)
        if own is None or own.matrix.count != wanted.matrix.count:
            return None, 0
        return own, min(0, spread_of(own.matrix.bits), key=lambda spread: self._entropy(wanted, own, spread))

    def _entropy(self, wanted: _Stored, own: _Stored | None, spread: int) -> float:
        sample = wanted.sample()
        errors_RX = sample.levels() - self._fitted(sample, own, spread).levels(self._constants)
        shares = np.unique(errors_RX, return_counts=True)[1] / errors_RX.size
        return float(-(shares * np.log2(shares)).sum())

    def _fitted(self, wanted: _Stored, own: _Stored | None, spread: int) -> Prediction:
        """Fit slopes by least squares."""
        matrix = wanted.matrix
        offset = round((wanted.zero + 0.5) * ONE * ONE)
        if own is None:
            return Prediction(matrix, "", 0, 0, offset, np.zeros(matrix.rows, np.int64))
        values_OX = weight_patch.values_of(self._constants, own.constant, own.matrix.bits, matrix)
        levels_OX = wanted.levels()
        sign_O, xx_O, xy_O, yy_O = np.empty((4, matrix.rows))
        for rows in matrix.blocks():
            y_RX = levels_OX[rows] - float(wanted.zero)
            sign_O[rows] = np.where((values_OX[rows] * y_RX).sum(axis=1) < 0, -1, 1)
            x_RX = values_OX[rows] * sign_O[rows, None]
            if spread:
                x_RX += weight_patch.dither(rows, matrix.columns) * (spread / ONE)
            xx_O[rows] = np.einsum("rx,rx->r", x_RX, x_RX)
            xy_O[rows] = np.einsum("rx,rx->r", x_RX, y_RX)
            yy_O[rows] = np.einsum("rx,rx->r", y_RX, y_RX)
        slopes_O = xy_O / np.maximum(xx_O, 1)
        usual = np.median(slopes_O)
        error_O = (yy_O - slopes_O * xy_O) / matrix.columns
        slopes_O = np.where((slopes_O - usual) ** 2 * xx_O > OWN_SLOPE * error_O, slopes_O, usual)
        whole_O = np.rint(ONE * sign_O * np.clip(slopes_O, 0, 256)).astype(np.int64)
        return Prediction(matrix, own.constant, own.matrix.bits, spread, offset, whole_O)


def _in_blob(blob: bytes) -> Iterator[tuple[str, _Stored]]:
    found = _in_payload(blob) if blob.startswith(payload.MAGIC) else _in_file(blob)
    return ((name, each) for name, each in found if each.matrix.columns <= MAX_COLUMNS)


def _in_file(file: bytes) -> Iterator[tuple[str, _Stored]]:
    """Leave out the classifier, which differs between the files of a backbone, and weights in several planes."""
    facts = onnx_file.metadata(file)
    network = networks.parse(facts["bitfleet.architecture"])
    precision = Precision.parse(facts["bitfleet.precision"])
    constants = onnx_file.Model(file).constants
    for layer in network.layers[:-1]:
        bits = precision.bits_of(pinned=layer.pinned)
        if layer.weight_shape is None or bits not in WIDTHS:
            continue
        name = f"{layer.name}.{Role.WEIGHT}"
        flip = 1 << (bits - 1) if grid_of(network, layer, precision).has_zero else 0
        matrix = Matrix(layer.weight_shape[0], prod(layer.weight_shape[1:]), bits, flip)
        for suffix in _SUFFIXES:
            if (constant := constants.get(name + suffix)) and len(constant.raw) == matrix.size_bytes:
                yield name, _Stored(matrix, constant.raw, flip or ((1 << bits) - 1) / 2, constant.name)


def _in_payload(data: bytes) -> Iterator[tuple[str, _Stored]]:
    header, reader = payload.read_header(data)
    if Recipe.parse(header.recipe).without_feedback != Recipe("uniform", 8):
        return
    for spec in header.layout.weights:
        low, high = reader.floats(2, "range").tolist()
        zero = 255 * -low / (high - low) if low < 0 < high else 0.0
        matrix = Matrix(spec.shape[0], prod(spec.shape[1:]), 8, 0)
        yield spec.name, _Stored(matrix, reader.take(spec.size, spec.name), zero)


# --- choosing the best of a device's files, and keeping the patches that other devices will want ---

KEPT: Final = DEFAULT_RUNG_COUNT + 3
"""Patches in memory: one for each rung of the default ladder, and a few for devices that are new or behind."""
_MAKING: Final = Lock()
"""All devices ask at the same moment, and only the first has to do the work."""


@dataclass(frozen=True, slots=True)
class WeightPatch:
    """A patch, and its own SHA-256."""

    data: bytes
    digest: str


def find(store: Store, blobs: BlobReader, digest: str, sources: Iterable[str]) -> WeightPatch:
    """Return the patch for a blob. `sources` are from `weight_patch.source_name`, and unknown ones are ignored.

    Raises:
        BlobError: the blob is lost, or is neither a model file nor a first step.
    """
    with store.of(None).reading() as session:
        exported = select(Export.digest).filter_by(digest=digest).limit(1)
        first_step = select(BaseStep.digest).filter_by(digest=digest, before="").limit(1)
        if digest not in blobs or not (session.scalar(exported) or session.scalar(first_step)):
            raise BlobError(f"blob {digest}: expected a stored model file or first step")
        files = {_file_of(session, blobs, name) for name in sources} - {""}
    with _MAKING:
        best = min(sorted(files), key=lambda file: _estimated_bits(blobs, digest, file), default="")
        return _made(blobs, digest, "" if best in blobs.damaged else best)


def _file_of(session: JobSession, blobs: BlobReader, source: str) -> str:
    """Find any file with a source's weights, because the device's own version may have been deleted."""
    backbone, _, precision = source.partition("-")
    rows = select(Export.precision, Export.digest).where(Model.backbone == backbone, Model.backbone != "")
    rows = rows.join(Model, (Model.job == Export.job) & (Model.version == Export.version))
    for rung, digest in session.execute(rows.order_by(Export.version.desc())).all():
        is_usable = str(precision_of(parse_rung(rung))) == precision and digest in blobs and digest not in blobs.damaged
        if is_usable and not forgotten.is_file_withheld(session, digest, from_devices=True):  # a patch reveals it
            return str(digest)
    return ""


@lru_cache(maxsize=256)
def _estimated_bits(blobs: BlobReader, digest: str, source: str) -> float:
    try:
        return Source(blobs.get(source)).estimated_bits(blobs.get(digest))
    except BlobError:
        return inf


@lru_cache(maxsize=KEPT)
def _made(blobs: BlobReader, digest: str, source: str) -> WeightPatch:
    data = Source(blobs.get(source) if source else b"").patch_for(blobs.get(digest))
    return WeightPatch(data, sha256(data).hexdigest())
