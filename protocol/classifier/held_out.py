"""Held-out classifiers, which cross-validate a model on its own training pictures.

Each fold of `feature_sums` has a classifier that was solved without that fold's labels and that evaluates its pictures.
Every picture is therefore used for both training and evaluation.

Layout: `BFHO`, version byte 1, little-endian uint16 number of inputs, uint16 number of classes, their labels as uint16,
and float16[F, K, I + 1]: one weight per feature, and the bias.

A `Score` is `BFSC`, version byte 1, and its fields in order: three little-endian uint32 and a float32.
"""

import struct
from base64 import b64decode
from collections.abc import Collection, Iterable, Mapping
from dataclasses import astuple, dataclass, replace
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS, MAX_INPUTS, Int64
from bitfleet.protocol.errors import Malformed
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.messages import MAX_CLASSES, HeldBack
from bitfleet.protocol.wire.reader import Reader, finite
from bitfleet.protocol.wire.schema import unpack
from bitfleet.protocol.wire.testing import ScoreReport

MAGIC: Final = b"BFHO"
VERSION: Final = 1
_SIZES: Final = struct.Struct("<HH")
SCORE_MAGIC: Final = b"BFSC"
_SCORE: Final = "<IIIf"
CORRECTION: Final = "model_labelled_correction"
"""The key in a model file's metadata for `HeldOut.correction_KJ`, as float16 in base64."""


@dataclass(frozen=True)
class HeldOut:
    """A classifier for each fold.

    Attributes:
        labels_K: the classes that they predict.
        layers_FKJ: float32[F, K, I + 1].
        correction_KJ: what model-labelled pictures add to the fleet's own classifier, if anything. It is not encoded.
    """

    labels_K: Int64
    layers_FKJ: Float32
    correction_KJ: Float32 | None = None

    def corrected(self, facts: Mapping[str, str]) -> "HeldOut":
        """Add the correction from a model file's metadata, if that has one for these classes."""
        try:
            values = np.frombuffer(b64decode(facts[CORRECTION]), "<f2").reshape(self.layers_FKJ.shape[1:])
        except (KeyError, ValueError):
            return self
        return replace(self, correction_KJ=values.astype(np.float32))

    def mixed(self, labels_C: Int64, shares_CK: Float32) -> "HeldOut":
        """Return classifiers for other classes, each of which is a weighted sum of the present ones."""
        correction_CJ = None if self.correction_KJ is None else shares_CK @ self.correction_KJ
        return HeldOut(labels_C, shares_CK @ self.layers_FKJ, correction_CJ)

    def answers(self, x_NI: Float32, folds_N: Int64) -> Int64:
        """Predict each picture's class, int64[N], from its dequantized features."""
        return self.labels_K[self.logits(x_NI, folds_N).argmax(axis=1)]

    def logits(self, x_NI: Float32, folds_N: Int64) -> Float32:
        """Apply the classifier of each picture's fold to its dequantized features, float32[N, K]."""
        x_NJ = np.column_stack([x_NI, np.ones(len(x_NI), np.float32)])
        logits_NK = np.empty((len(x_NI), len(self.labels_K)), np.float32)
        for fold, layer_KJ in enumerate(self.layers_FKJ):
            logits_NK[folds_N == fold] = x_NJ[folds_N == fold] @ layer_KJ.T
        return logits_NK

    @property
    def has_weights_FK(self) -> npt.NDArray[np.bool_]:
        return np.asarray(self.layers_FKJ.any(axis=2))

    def can_judge(self, labels_N: Int64, folds_N: Int64) -> npt.NDArray[np.bool_]:
        """Mark the pictures whose class is also in another fold. Otherwise their classifier has no weights for it."""
        at_N = np.searchsorted(self.labels_K, labels_N).clip(max=len(self.labels_K) - 1)
        return np.asarray((self.labels_K[at_N] == labels_N) & self.has_weights_FK[folds_N, at_N])

    def only(self, labels: Collection[int]) -> "HeldOut":
        """Leave out all other classes."""
        is_kept_K = np.isin(self.labels_K, list(labels))
        correction_KJ = None if self.correction_KJ is None else self.correction_KJ[is_kept_K]
        return HeldOut(self.labels_K[is_kept_K], self.layers_FKJ[:, is_kept_K], correction_KJ)

    def whole(self, dtype: type[np.floating] = np.float64) -> npt.NDArray[Any]:
        """Return the fleet's own classifier [K, I + 1]: it is linear in the labels, and each is in all but one."""
        layer_KJ: npt.NDArray[Any] = self.layers_FKJ.astype(dtype).sum(axis=0) / (FOLDS - 1)
        return layer_KJ if self.correction_KJ is None else layer_KJ + self.correction_KJ

    def for_training(self) -> Float32:
        """Return the classifier float32[K, I + 1] that has seen no label of the folds that training holds back."""
        whole_KJ = self.whole(np.float32)
        layer_KJ: Float32 = self.layers_FKJ[:HELD_OUT_FOLDS].sum(axis=0) - (HELD_OUT_FOLDS - 1) * whole_KJ
        return layer_KJ


@dataclass(frozen=True, slots=True)
class Score:
    """How well held-out classifiers do on pictures that neither they nor the backbone have learned from.

    Attributes:
        pictures: how many such pictures there are; `right` of them were classified correctly.
        held_back: how many are in the folds that training always holds back.
        merit: the sum over those of a value from −1 to 2: 1 if the answer is right, plus the cosine between the centred
            logits and the centred one-hot class. With few pictures, accuracy alone changes mostly by chance.
    """

    pictures: int = 0
    right: int = 0
    held_back: int = 0
    merit: float = 0.0

    @property
    def validation_score(self) -> float:
        """The mean of `merit`. It needs at least one validation picture."""
        return self.merit / self.held_back

    def __add__(self, other: "Score") -> "Score":
        return Score(*(one + more for one, more in zip(astuple(self), astuple(other), strict=True)))

    @classmethod
    def of(
        cls, held_out: HeldOut, x_NI: Float32, labels_N: Int64, folds_N: Int64, *, are_unknown: bool = False
    ) -> "Score":
        """Score pictures of the classifiers' classes. If they `are_unknown`, none is right."""
        logits_NK = held_out.logits(x_NI, folds_N)
        truth_NK = labels_N[:, None] == held_out.labels_K
        is_right_N = (logits_NK.argmax(axis=1) == truth_NK.argmax(axis=1)) & (not are_unknown)
        is_held_back_N = folds_N < HELD_OUT_FOLDS
        cosine_N = (_direction(logits_NK) * _direction(truth_NK.astype(np.float32))).sum(axis=1).clip(-1, 1)
        merit = float((is_right_N + cosine_N)[is_held_back_N].sum())
        return cls(len(x_NI), int(is_right_N.sum()), int(is_held_back_N.sum()), merit)


def _direction(values_NK: Float32) -> Float32:
    centred_NK = values_NK - values_NK.mean(axis=1, keepdims=True)
    direction_NK: Float32 = centred_NK / np.maximum(np.linalg.norm(centred_NK, axis=1, keepdims=True), 1e-9)
    return direction_NK


def encode_score(score: Score) -> bytes:
    return SCORE_MAGIC + bytes([VERSION]) + struct.pack(_SCORE, *astuple(score))


def decode_score(data: bytes | memoryview) -> Score:
    """Read what `encode_score` wrote.

    Raises:
        RemoteProtocolError: for any other bytes, and for a score that no pictures could have.
    """
    reader = Reader(data)
    reader.expect_format(SCORE_MAGIC, VERSION, "a score")
    score = Score(*struct.unpack(_SCORE, reader.take(struct.calcsize(_SCORE), "score")))
    reader.finish()
    if max(score.right, score.held_back) > score.pictures or not -score.held_back <= score.merit <= 2 * score.held_back:
        raise Malformed(f"impossible score: {score}")
    return score


def encode(held_out: HeldOut) -> bytes:
    """Encode the classifiers. Rounding to 16 bits rarely changes a prediction."""
    _, classes, width = held_out.layers_FKJ.shape
    start = MAGIC + bytes([VERSION]) + _SIZES.pack(width - 1, classes)
    layers = held_out.layers_FKJ.astype("<f2")
    return start + held_out.labels_K.astype("<u2").tobytes() + layers.tobytes()


def decode(data: bytes | memoryview) -> HeldOut:
    """Read what `encode` wrote.

    Raises:
        RemoteProtocolError: for any bytes that `encode` does not produce.
    """
    reader = Reader(data)
    reader.expect_format(MAGIC, VERSION, "held-out classifiers")
    inputs, classes = _SIZES.unpack(reader.take(_SIZES.size, "sizes"))
    if not (0 < inputs <= MAX_INPUTS and 0 < classes <= MAX_CLASSES):
        raise Malformed(f"held-out classifiers for {classes} classes and {inputs} inputs")
    labels_K = np.frombuffer(reader.take(2 * classes, "labels"), "<u2").astype(np.int64)
    shape = (FOLDS, classes, inputs + 1)
    halves = np.frombuffer(reader.take(2 * int(np.prod(shape)), "classifiers"), "<f2").astype(np.float32)
    reader.finish()
    if int(labels_K[-1]) >= MAX_CLASSES or (np.diff(labels_K) <= 0).any():
        raise Malformed(f"labels up to {int(labels_K.max())}: expected them in ascending order, below {MAX_CLASSES}")
    return HeldOut(labels_K, finite(halves, "classifiers").reshape(shape))


# --- Groupings ---
# What may follow a score: how the device has grouped the pictures that count (BF-243).
#
# Layout: the kind as a byte, the number of groups as a little-endian uint32, and one bit for each class.

_GROUPING_KINDS: Final = ("", HeldBack.DAYS.value, HeldBack.OBJECTS.value, HeldBack.COPIES.value)
_GROUPING_START: Final = struct.Struct("<BI")
_SCORE_BYTES: Final = len(encode_score(Score()))


@dataclass(frozen=True, slots=True)
class Grouping:
    """`held_back` and `groups` are as in `Birth`. Bit n of `class_bits` is set if a picture of class n counts."""

    held_back: str
    groups: int
    class_bits: int


def class_bits(labels: Iterable[int]) -> int:
    return sum(1 << label for label in set(labels) if label < MAX_CLASSES)


def encode_grouping(grouping: Grouping) -> bytes:
    bits = grouping.class_bits
    start = _GROUPING_START.pack(_GROUPING_KINDS.index(grouping.held_back), grouping.groups)
    return start + bits.to_bytes((bits.bit_length() + 7) // 8, "little")


def decode_with_score(data: bytes) -> tuple[Score, Grouping | None]:
    """Read a score, and its grouping if it has one. Raises RemoteProtocolError for any other bytes."""
    score = decode_score(data[:_SCORE_BYTES])
    rest = data[_SCORE_BYTES:]
    if not rest:
        return score, None
    if len(rest) < _GROUPING_START.size:
        raise Malformed(f"{len(rest)} bytes after a score: expected none, or at least {_GROUPING_START.size}")
    kind, groups = _GROUPING_START.unpack_from(rest)
    bits = int.from_bytes(rest[_GROUPING_START.size :], "little")
    if (
        kind >= len(_GROUPING_KINDS)
        or bits.bit_length() > MAX_CLASSES
        or max(groups, bits.bit_count()) > score.pictures
    ):
        raise Malformed(f"impossible grouping of {score.pictures} pictures")
    return score, Grouping(_GROUPING_KINDS[kind], groups, bits)


def decode_report(data: bytes) -> ScoreReport:
    """Read the answer to any offer of scoring. Raises RemoteProtocolError for any other bytes."""
    report = ScoreReport(data) if data.startswith(SCORE_MAGIC) else unpack(ScoreReport, data)
    decode_with_score(report.score)
    if any(test.right > test.pictures or len(test.labels) > test.pictures for test in report.test):
        raise Malformed(f"impossible result on test pictures: {report.test[0].right} of {report.test[0].pictures}")
    return report
