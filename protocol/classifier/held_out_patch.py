"""Patches, which turn one version's held-out classifiers into another's without loss (BF-293).

A label changes every weight a little, and the low bits of a float16 at random. So the aggregator first rounds the
weights to a grid (`on_grid`), and a patch has the number of steps by which each has moved. Model files are not rounded.
Those changes mostly follow the new picture's features, so a product of two thin matrices predicts them.

Layout: as that of feature sums, with `BFHP` and a `_Header`. The stream has the exponent of the step of each feature
and of the bias, the factors as [R, I + 1] and [R, K, F], and what they leave of the changes as [I + 1, K, F], all in
zigzag code.
"""

from dataclasses import dataclass, replace
from hashlib import sha256
from itertools import accumulate
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import feature_sums, held_out
from bitfleet.protocol.classifier.feature_sums import (
    COARSENESS_BITS,
    FOLDS,
    MAX_HEADER_BYTES,
    MAX_INPUTS,
    FeatureSums,
    Int64,
)
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.sums_patch import packed_signed, unpacked_signed
from bitfleet.protocol.errors import Malformed, Refusal, RemoteProtocolError
from bitfleet.protocol.wire import schema
from bitfleet.protocol.wire.messages import DIGEST, MAX_CLASSES
from bitfleet.protocol.wire.reader import Reader

MAGIC: Final = b"BFHP"
STEPS_PER_DEVIATION: Final = 32
"""A weight's error is then about 1 % of their standard deviation, and mostly cancels over the features."""
MAX_BYTES: Final = 1 << 21
"""Larger classifiers travel whole, since patching takes some 40 times their size in memory. It is 127 classes."""
RANK: Final = 4
"""Of the prediction: a picture and its flipped copies. It saves a quarter of the bytes."""
_MAX_RANK: Final = 16
_MAX_FACTOR: Final = 1 << 20
_FACTOR_BITS: Final = 8
"""The binary places of a product of factors."""
_UNIT: Final = 2.0**-24
"""Every float16 is a multiple of this."""
_MAX_EXPONENT: Final = 39
"""The largest float16 is below 2⁴⁰ units."""


@dataclass(frozen=True, slots=True)
class _Header:
    """`base` is the SHA-256 of the earlier classifiers, or empty for none."""

    base: bytes = schema.key(1, DIGEST)
    inputs: int = schema.key(2, schema.Int(1, MAX_INPUTS))
    labels: tuple[int, ...] = schema.key(3, schema.Sequence(schema.Int(0, MAX_CLASSES - 1), MAX_CLASSES))
    rank: int = schema.key(4, schema.Int(0, _MAX_RANK), default=0)


def on_grid(classifiers: HeldOut, sums: FeatureSums, step: float, roots: int) -> HeldOut:
    """Round the weights, and keep the scores of the mean picture. The other arguments are as in `ridge.solve`.

    The grid is a power of two, so it seldom changes, and float16 holds its points exactly.
    """
    layers_FKJ = classifiers.layers_FKJ.astype(np.float64)
    for weights_FKG in np.split(layers_FKJ[..., :-1], [roots], axis=-1):
        if weights_FKG.any():
            deviation = np.sqrt(np.square(weights_FKG).mean())
            grid = np.exp2(np.rint(np.log2(deviation / STEPS_PER_DEVIATION)))
            weights_FKG[:] = grid * np.rint(weights_FKG / grid)
    mean_I = np.sum(list(sums.labelled.values()), axis=0) / sums.count * step * (1 << COARSENESS_BITS)
    layers_FKJ[..., -1] += (classifiers.layers_FKJ - layers_FKJ)[..., :-1] @ mean_I
    halves_FKJ = layers_FKJ.astype(np.float16) + np.float16(0)  # a patch has no −0
    return replace(classifiers, layers_FKJ=halves_FKJ.astype(np.float32))


def make(base: bytes, result: bytes) -> bytes | None:
    """Encode classifiers as a patch of others, or of none. None if they are too large, or have a −0.

    Raises:
        RemoteProtocolError: either is not what `held_out.encode` returns, or they have different features.
    """
    if len(result) > MAX_BYTES:
        return None
    classifiers = held_out.decode(result)
    layers_FKJ = classifiers.layers_FKJ
    if np.signbit(layers_FKJ[layers_FKJ == 0]).any():
        return None
    units_FKJ = _in_units(classifiers)
    header = _Header(base and sha256(base).digest(), units_FKJ.shape[-1] - 1, tuple(classifiers.labels_K.tolist()))
    bits_J = np.bitwise_or.reduce(units_FKJ, axis=(0, 1)) | (1 << _MAX_EXPONENT)
    exponents_J = np.rint(np.log2(bits_J & -bits_J)).astype(np.int64)  # of the lowest bit that is set
    changes_FKJ = (units_FKJ >> exponents_J) - (_base_units(base, header) >> exponents_J)
    changes_JM = changes_FKJ.T.reshape(len(exponents_J), -1)
    ranks = (0, min(RANK, header.inputs)) if base else (0,)
    return min((_encode(replace(header, rank=rank), exponents_J, changes_JM) for rank in ranks), key=len)


def _encode(header: _Header, exponents_J: Int64, changes_JM: Int64) -> bytes:
    left_RJ, right_RM = _factors(changes_JM, header.rank)
    parts = exponents_J, left_RJ, right_RM, changes_JM - _predicted(left_RJ, right_RM)
    return feature_sums.start(MAGIC, schema.to_map(header)) + packed_signed(np.concatenate(parts, axis=None))


def _factors(changes_JM: Int64, rank: int) -> tuple[Int64, Int64]:
    """Approximate the weights' changes by subspace iteration. The bias has a finer grid, and is left out."""
    if not rank:
        return changes_JM.T[:0], changes_JM[:0]
    weights_JM = changes_JM.astype(np.float64)
    weights_JM[-1] = 0
    right_RM = weights_JM[np.argsort(-np.abs(weights_JM).sum(axis=1))[:rank]]
    for _ in range(rank):
        right_RM = np.linalg.qr(weights_JM.T @ (weights_JM @ right_RM.T))[0].T
    left_RJ = (right_RM @ weights_JM.T).clip(-_MAX_FACTOR, _MAX_FACTOR)
    return np.rint(left_RJ).astype(np.int64), np.rint(right_RM * (1 << _FACTOR_BITS)).astype(np.int64)


def _predicted(left_RJ: Int64, right_RM: Int64) -> Int64:
    return (left_RJ.T @ right_RM + (1 << _FACTOR_BITS - 1)) >> _FACTOR_BITS


def apply(base: bytes, patch: bytes, most_bytes: int) -> bytes:
    """Return the encoded classifiers, whose numbers take at most `most_bytes`. The caller checks their digest.

    Raises:
        RemoteProtocolError: the patch is damaged, or needs another base.
    """
    head, reader = feature_sums.read_start(patch, MAGIC, MAX_HEADER_BYTES)
    header = schema.from_map(_Header, head)
    count = FOLDS * len(header.labels) * (header.inputs + 1)
    if not 0 < 2 * count <= most_bytes:
        raise Malformed(f"patch for classifiers of {2 * count} bytes: expected 1 to {most_bytes}")
    if header.base not in {b"", sha256(base).digest()}:
        raise RemoteProtocolError(f"patch of other classifiers, {header.base.hex()}", Refusal.WRONG_BASE)
    exponents_J, changes_FKJ = _read_changes(reader, header)
    layers_FKJ = ((_base_units(base, header) >> exponents_J) + changes_FKJ) * (1 << exponents_J) * _UNIT
    if np.abs(layers_FKJ).max() > np.finfo(np.float16).max or (layers_FKJ.astype(np.float16) != layers_FKJ).any():
        raise Malformed("patch of classifiers: a value is not a float16")
    return held_out.encode(HeldOut(np.array(header.labels), layers_FKJ.astype(np.float32)))


def _read_changes(reader: Reader, header: _Header) -> tuple[Int64, npt.NDArray[np.float64]]:
    """Return the exponents [I + 1], and the changes [F, K, I + 1]."""
    width = header.inputs + 1
    outputs = FOLDS * len(header.labels)
    *starts, count = accumulate([width, header.rank * width, header.rank * outputs, width * outputs])
    exponents_J, left, right, rest = np.split(unpacked_signed(reader, count), starts)
    if exponents_J.min() < 0 or exponents_J.max() > _MAX_EXPONENT:
        raise Malformed(f"patch of classifiers: expected exponents from 0 to {_MAX_EXPONENT}")
    if any(((factors < -_MAX_FACTOR) | (factors > _MAX_FACTOR)).any() for factors in (left, right)):
        raise Malformed(f"patch of classifiers: a factor is beyond ±{_MAX_FACTOR}")
    changes_JM = rest.reshape(width, outputs).astype(np.float64)  # so that nothing can overflow
    changes_JM += _predicted(left.reshape(-1, width), right.reshape(-1, outputs))
    return exponents_J, changes_JM.reshape(width, -1, FOLDS).T


def _in_units(classifiers: HeldOut) -> Int64:
    return (classifiers.layers_FKJ / _UNIT).astype(np.int64)


def _base_units(base: bytes, header: _Header) -> Int64:
    """Return the base's values for the header's classes, and zeros for those that it lacks."""
    units_FKJ = np.zeros((FOLDS, len(header.labels), header.inputs + 1), np.int64)
    if header.base:
        earlier = held_out.decode(base)
        if earlier.layers_FKJ.shape[-1] != header.inputs + 1:
            raise Malformed(f"patch of classifiers for {header.inputs} features: its base has others")
        labels_K = np.array(header.labels)
        is_known_K = np.isin(labels_K, earlier.labels_K)
        units_FKJ[:, is_known_K] = _in_units(earlier)[:, np.searchsorted(earlier.labels_K, labels_K[is_known_K])]
    return units_FKJ
