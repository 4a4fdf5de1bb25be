"""Checks a device's labelled pictures by their features, for altered copies, twins and wrong labels."""

from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import DamagedArrays, read_arrays, write_arrays
from bitfleet.datasets.dataset import Labels, Numbers
from bitfleet.edge.inference.classifier.feature_cache import READ_RECORDS, Features
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.accuracy import APPLIES_TO
from bitfleet.protocol.classifier.class_names import question_of
from bitfleet.protocol.classifier.confidence import usual_scale
from bitfleet.protocol.classifier.feature_sums import HELD_OUT_FOLDS
from bitfleet.protocol.classifier.linear import softmax
from bitfleet.protocol.classifier.ridge import Float64
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.wire.messages import HeldBack

# --- Copies ---
# Finds out whether the days or objects of a device are altered copies of each other, as in `flip_1.jpg`.
#
# Mirroring, turning or darkening moves the features of all pictures in much the same way. So each picture is described
# by how it differs from the mean of its class in its group. It has a copy if, by this description, a picture of another
# group is much nearer than any of its own. Among real days and objects, the nearest picture is of the same group.

PROBES: Final = 256
"""Only this many pictures are compared with the others, so that the time grows linearly."""
LEAST_IN_GROUP: Final = 3
"""The mean of fewer pictures says little about their group."""
LEAST_COSINE: Final = 0.55
NEARER: Final = 0.8
"""A copy is at most this far away, as a fraction of the distance to the nearest picture of the same group."""
MOST_SHARE: Final = {HeldBack.OBJECTS.value: 0.2, HeldBack.DAYS.value: 0.4}
"""Up to 8 % of real photographs seem to have a copy. Days get more room, because a fixed camera's scene repeats."""


def checked_for_copies(features: Features, roots: int) -> Features:
    """Mark the groups as copies if many pictures have one in another group. `roots` is as in `ridge.solve`."""
    groups = features.groups
    if groups is None or groups.held_back not in MOST_SHARE:
        return features
    is_probe_N = np.random.default_rng(0).permutation(len(features)) < PROBES
    copied = 0
    for label in np.unique(features.labels_N[is_probe_N]):
        numbers_M = np.flatnonzero(features.labels_N == label)
        copied += _count_copied(features, roots, _split(numbers_M, groups.groups_N[numbers_M]), is_probe_N)
    if copied <= MOST_SHARE[groups.held_back] * is_probe_N.sum():
        return features
    return replace(features, groups=replace(groups, held_back=HeldBack.COPIES.value))


def _split(numbers_M: Numbers, groups_M: Numbers) -> list[Numbers]:
    """Return the pictures of each group that is large enough."""
    order_M = np.argsort(groups_M, kind="stable")
    parts = np.split(numbers_M[order_M], 1 + np.flatnonzero(np.diff(groups_M[order_M])))
    return [part for part in parts if len(part) >= LEAST_IN_GROUP]


def _count_copied(features: Features, roots: int, groups: list[Numbers], is_probe_N: npt.NDArray[np.bool_]) -> int:
    """Count the probes in these groups of one class that have a copy in another group."""
    probes = [
        (group, number, z_I)
        for group, numbers_M in enumerate(groups)
        if is_probe_N[numbers_M].any()
        for numbers_B, z_BI in _directions(features, roots, numbers_M)
        for number, z_I in zip(numbers_B[is_probe_N[numbers_B]], z_BI[is_probe_N[numbers_B]], strict=True)
    ]
    if not probes:
        return 0
    groups_P, numbers_P, z_PI = map(np.array, zip(*probes, strict=True))
    own_P = np.full(len(probes), -1.0)
    other_P = np.full(len(probes), -1.0)
    for group, numbers_M in enumerate(groups):
        for numbers_B, z_BI in _directions(features, roots, numbers_M):
            nearest_P = np.where(numbers_P[:, None] == numbers_B, -1, z_PI @ z_BI.T).max(axis=1)
            np.maximum(own_P, nearest_P, out=own_P, where=groups_P == group)
            np.maximum(other_P, nearest_P, out=other_P, where=groups_P != group)
    return int(((other_P > LEAST_COSINE) & (1 - other_P < NEARER * (1 - own_P))).sum())


def _directions(features: Features, roots: int, numbers_M: Numbers) -> Iterator[tuple[Numbers, Float32]]:
    """Yield blocks of these pictures, with the unit vectors from their mean. The layout is left out."""
    values_RI = features.records["values"][:, : roots or None]
    blocks = [numbers_M[start : start + READ_RECORDS] for start in range(0, len(numbers_M), READ_RECORDS)]
    sum_I = sum(values_RI[features.rows_N[numbers_B]].sum(axis=0, dtype=np.float32) for numbers_B in blocks)
    for numbers_B in blocks:
        z_BI = values_RI[features.rows_N[numbers_B]] - sum_I / len(numbers_M)
        yield numbers_B, z_BI / np.maximum(np.linalg.norm(z_BI, axis=1, keepdims=True), 1e-6)


# --- Twins ---
# Without days or objects, a validation picture may have a twin that fine-tuning learns from, such as a second exposure
# of one tile. A model that learns by heart gets it right, so it must not count. Twins differ from the mean of their
# class in the same way.

TWIN_COSINE: Final = 0.6
"""Among photographs of tiles, this finds nine in ten of the repeated exposures, and nine in ten finds are such."""
MOST_COMPARED: Final = 2000
"""The time grows with the square of a class. More pictures than this are hard to learn by heart, and not checked."""
LEAST_LEFT: Final = 8
"""Validation keeps this many pictures, and half of them, even if a fixed camera has only twins."""
TWINS_FILE: Final = "twins"


class Twins(NamedTuple):
    """The validation pictures to leave out, and the share of all validation pictures that have a twin."""

    numbers_M: Numbers
    share: float = 0.0


def find_twins(features: Features, roots: int, state: bytes, folder: Path) -> Twins:
    """All backbones must be compared on the same pictures, so the first one decides for this `state` of them."""
    validated_M = np.flatnonzero(features.folds_N < HELD_OUT_FOLDS)
    groups = features.groups
    if groups is None or groups.held_back in APPLIES_TO or len(features) > MOST_COMPARED or not len(validated_M):
        return Twins(validated_M[:0])
    nearest_N = _stored_nearest(folder / TWINS_FILE, state, len(features))
    if nearest_N is None:
        nearest_N = _nearest_in_training(features, roots)
        with suppress(OSError):  # a full disk must not fail the evaluation
            write_arrays(folder / TWINS_FILE, {"nearest": nearest_N}, {"state": state}, lasting=False)
    closest_M = validated_M[np.argsort(-nearest_N[validated_M], kind="stable")]
    twins_M = closest_M[nearest_N[closest_M] > TWIN_COSINE]
    most = max(0, min(len(validated_M) // 2, len(validated_M) - LEAST_LEFT))
    return Twins(twins_M[:most], len(twins_M) / len(validated_M))


def _stored_nearest(path: Path, state: bytes, pictures: int) -> Float32 | None:
    with suppress(OSError, DamagedArrays, KeyError):
        arrays, values = read_arrays(path)
        if values["state"] == state and len(arrays["nearest"]) == pictures:
            return arrays["nearest"]
    return None


def _nearest_in_training(features: Features, roots: int) -> Float32:
    """Return each picture's largest cosine with a picture of its class that fine-tuning learns from."""
    nearest_N = np.zeros(len(features), np.float32)
    for label in np.unique(features.labels_N):
        numbers_M = np.flatnonzero(features.labels_N == label)
        z_MI = np.vstack([z_BI for _, z_BI in _directions(features, roots, numbers_M)])
        trained_TI = z_MI[features.folds_N[numbers_M] >= HELD_OUT_FOLDS]
        nearest_N[numbers_M] = (z_MI @ trained_TI.T).max(axis=1, initial=0)
    return nearest_N


# --- Suspect labels ---
# Finds the labels that are probably wrong: those that trail furthest when their own picture is left out.
#
# Ridge regression gives all these predictions at once: R. Rifkin, R. Lippert, "Notes on Regularized Least Squares", MIT
# CSAIL TR-2007-025. With A = P + λ and W = A⁻¹·T as in `protocol.classifier.ridge`, and the leverage h = xᵀ·A⁻¹·x,
#
#     the scores of (x, y) without that picture    =    (Wᵀ·x − h·y) / (1 − h)
#
# The folds that measure the accuracy would name more correct labels, since they leave out a whole day or site.

LEAST_IN_CLASS: Final = 5
"""In a smaller class, a correct picture often resembles none of the others."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """Picture `number` of some features looks more like the class `answer`, whose score is higher by `lead`."""

    number: int
    answer: int
    lead: float
    confidence: float


def find_suspects(features: Features, names: Sequence[str], roots: int) -> list[Suspect]:
    """Return the pictures that get another class, the clearest first. `names` are those of the labels."""
    pictures_K = np.bincount(features.labels_N, minlength=len(names))
    questions_K = np.array(list(map(question_of, names)))
    is_rival_KK = (questions_K[:, None] == questions_K) & (pictures_K > 0)
    balance_K = ridge.balance(pictures_K.astype(np.float64))
    scale = usual_scale(int(np.count_nonzero(pictures_K)))
    suspects = []
    for number, scores_K in enumerate(left_out_scores(features, len(names), roots)):
        label = features.labels_N[number]
        rivals_K = np.where(is_rival_KK[label], balance_K * scores_K, -np.inf)
        answer = int(rivals_K.argmax())
        if answer != label and pictures_K[label] >= LEAST_IN_CLASS:
            confidence = softmax((scale * rivals_K[None]).astype(np.float32))[0, answer]
            suspects.append(Suspect(number, answer, float(rivals_K[answer] - rivals_K[label]), float(confidence)))
    return sorted(suspects, key=lambda suspect: -suspect.lead)


def left_out_scores(features: Features, classes: int, roots: int) -> Iterator[Float64]:
    """Yield each picture's scores [K] from the regression on all other pictures. Memory does not grow with them."""
    one_hot_KK = np.eye(classes)
    width = features.inputs + 1
    products_JJ = np.zeros((width, width))
    targets_JK = np.zeros((width, classes))
    for x_BJ, labels_B in _blocks(features):
        products_JJ += x_BJ.T @ x_BJ
        targets_JK += x_BJ.T @ one_hot_KK[labels_B]
    inputs = np.arange(width - 1)
    penalty_I = ridge.penalty(products_JJ[inputs, inputs], products_JJ[-1, :-1], len(features), roots)
    products_JJ[inputs, inputs] += np.maximum(penalty_I, 1e-6)
    inverse_JJ = np.linalg.inv(products_JJ)
    w_JK = inverse_JJ @ targets_JK
    for x_BJ, labels_B in _blocks(features):
        leverage_B1 = ((x_BJ @ inverse_JJ) * x_BJ).sum(axis=1, keepdims=True)
        yield from (x_BJ @ w_JK - leverage_B1 * one_hot_KK[labels_B]) / np.maximum(1 - leverage_B1, 1e-9)


def _blocks(features: Features) -> Iterator[tuple[Float64, Labels]]:
    for values_BI, labels_B, _ in features.blocks():
        yield np.column_stack([values_BI, np.ones(len(values_BI))]).astype(np.float64), labels_B
