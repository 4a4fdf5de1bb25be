"""The camera's classifier, which learns from new labels within seconds, and its cross-validation.

There are two candidates. One is solved from the device's labels alone, in the same way as the fleet's
(`aggregator.merge.solved_classifier`). The other corrects the fleet's classifier (`edge.classifier.personal`), and so
also knows classes from other homes. The second is used unless the first is clearly more accurate.

Both are evaluated by the fleet's rule (`protocol.held_out`): each picture is classified without the labels of its fold.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from edge.camera.library import UNKNOWN
from edge.camera.model import Outputs
from edge.camera.similarity import appearance, distances
from edge.inference.answers import softmax
from protocol.feature_sums import FOLDS, Int64
from protocol.held_out import HeldOut
from protocol.pooling import balanced
from protocol.precision import Float32

Mask = npt.NDArray[np.bool_]
Float64 = npt.NDArray[np.float64]

RIDGE: Final = 0.1
NEARNESS: Final = 3.0
CERTAIN: Final = 12.0
"""A test checks that all three match the two modules above. Importing `personal` would take 4 MB."""
CLEARLY: Final = 3
"""The device's own classifier must be right on this many more pictures than the fleet's."""
NEIGHBOURS: Final = 3
FAMILIAR_PERCENT: Final = 94
"""A picture is unknown if it is further from its nearest labelled pictures than this share of the labelled ones."""
MIN_FAMILIAR: Final = 20
"""With fewer labelled pictures, nothing is called unknown."""


@dataclass(frozen=True)
class Labelled:
    """Labelled pictures: features, class names and folds. `roots` is that of the `Model`."""

    x_NI: Float32
    names: Sequence[str]
    folds_N: Int64
    roots: int = 0


@dataclass(frozen=True)
class Familiar:
    """Recognizes pictures that resemble nothing labelled. Softmax cannot: it gives most strangers over 80 %."""

    x_MI: Float32
    limit: float
    classes_K: Mask
    """The classes that have enough pictures on this device to compare with."""
    roots: int = 0

    @classmethod
    def of(cls, labelled: Labelled, classes: Sequence[str]) -> Self | None:
        if len(labelled.names) < MIN_FAMILIAR:
            return None
        x_NI = appearance(labelled.x_NI, labelled.roots)
        between_NN = distances(x_NI, x_NI)
        between_NN[labelled.folds_N[:, None] == labelled.folds_N] = 1  # pictures of one visit are twins
        limit = float(np.percentile(_nearest(between_NN), FAMILIAR_PERCENT))
        return cls(
            x_NI, limit, np.array([labelled.names.count(name) >= NEIGHBOURS for name in classes]), labelled.roots
        )

    def strangers(self, x_NI: Float32, answers_N: Int64) -> Mask:
        return (_nearest(distances(appearance(x_NI, self.roots), self.x_MI)) > self.limit) & self.classes_K[answers_N]


def _nearest(distances_NM: Float32) -> Float32:
    return np.partition(distances_NM, NEIGHBOURS - 1, axis=1)[:, :NEIGHBOURS].mean(axis=1)


@dataclass(frozen=True)
class Validation:
    """The result of cross-validation.

    Attributes:
        rows_M: the labelled pictures that were evaluated.
        probabilities_MK: their class probabilities.
        right_with_half: how many were right with half of the device's labels.
    """

    rows_M: Int64
    probabilities_MK: Float32
    right: int
    right_with_half: int


@dataclass(frozen=True)
class Classifier:
    """Turns a model's outputs into probabilities. Without `layer_KJ`, it uses the model's own logits."""

    classes: tuple[str, ...]
    layer_KJ: Float64 | None = None
    familiar: Familiar | None = None
    validation: Validation | None = field(default=None, repr=False)
    uses_fleet: bool = True

    @classmethod
    def of_model(cls, titles: Sequence[str]) -> Self | None:
        """Return the model's own classifier, or None if it has no classes yet."""
        return cls(tuple(filter(None, titles))) if any(titles) else None

    @property
    def answers(self) -> tuple[str, ...]:
        return (*self.classes, UNKNOWN)

    def classify(self, outputs: Outputs) -> Float32:
        """Return the probability of each of `answers`."""
        if self.layer_KJ is None:
            return np.append(softmax(outputs.logits_C[None])[0], np.float32(0))
        return self.classify_features(outputs.features_I[None])[0]

    def classify_features(self, x_NI: Float32) -> Float32:
        """Return float32[N, len(answers)]. Requires `layer_KJ`."""
        assert self.layer_KJ is not None
        layer_KJ = self.layer_KJ.astype(np.float32)
        p_NK = softmax(x_NI @ layer_KJ[:, :-1].T + layer_KJ[:, -1])
        unknown_N = self.familiar.strangers(x_NI, p_NK.argmax(axis=1)) if self.familiar else np.zeros(len(x_NI), bool)
        return np.column_stack([p_NK * ~unknown_N[:, None], unknown_N])


def fit(labelled: Labelled, titles: Sequence[str], fleet: HeldOut | None, folds: int = FOLDS) -> Classifier | None:
    """Return the best classifier, or None if fewer than two classes are known.

    Args:
        labelled: the device's pictures.
        titles: the class name of each of the model's outputs, or an empty string.
        fleet: the model's held-out classifiers, if the device has them.
        folds: how many folds to evaluate on.
    """
    own = tuple(sorted(set(labelled.names)))
    candidates = [_Solver(labelled, own).classifier(folds)] if len(own) > 1 else []
    if fleet is not None and own:
        theirs = [titles[label] for label in fleet.labels_K.tolist()]
        classes = (*theirs, *(name for name in own if name not in theirs))
        start_FKJ = np.pad(fleet.layers_FKJ.astype(np.float64), ((0, 0), (0, len(classes) - len(theirs)), (0, 0)))
        candidates.append(_Solver(labelled, classes, start_FKJ).classifier(folds))
    return max(candidates, key=_merit) if candidates else Classifier.of_model(titles)


def _merit(classifier: Classifier) -> float:
    right = classifier.validation.right if classifier.validation else 0
    return right + classifier.uses_fleet * (CLEARLY - 0.5)


class _Solver:
    """Regularized least squares on subsets of the pictures, starting from zero or from the fleet's classifiers."""

    def __init__(self, labelled: Labelled, classes: tuple[str, ...], start_FKJ: Float64 | None = None) -> None:
        self._labelled, self._classes, self._start_FKJ = labelled, classes, start_FKJ
        self._x_NJ = np.column_stack([labelled.x_NI, np.ones(len(labelled.names))])
        self._labels_N = np.array([classes.index(name) for name in labelled.names])
        self._v_NJ = balanced(self._x_NJ, labelled.roots)
        self._products_NN = self._v_NJ @ self._x_NJ.T
        ridge = (RIDGE if start_FKJ is None else NEARNESS) * np.trace(self._products_NN) / len(self._x_NJ)
        self._products_NN[np.diag_indices(len(self._x_NJ))] += ridge

    def classifier(self, folds: int) -> Classifier:
        # Each label is missing from one fold's classifier and the solution is linear, so this is the fleet's own.
        start_KJ = None if self._start_FKJ is None else self._start_FKJ.sum(axis=0) / (FOLDS - 1)
        layer_KJ = self._solve(np.arange(len(self._x_NJ)), start_KJ)
        familiar = Familiar.of(self._labelled, self._classes)
        return Classifier(self._classes, layer_KJ, familiar, self._validate(folds), start_KJ is not None)

    def _solve(self, rows_M: Int64, start_KJ: Float64 | None) -> Float64:
        x_MJ, y_MK = self._x_NJ[rows_M], self._labels_N[rows_M, None] == np.arange(len(self._classes))
        if start_KJ is None:
            balance_K = np.sqrt(len(y_MK) / len(self._classes) / np.maximum(y_MK.sum(axis=0), 1))
            missing_MK = CERTAIN * balance_K * y_MK
        else:
            missing_MK = CERTAIN * y_MK - x_MJ @ start_KJ.T
        change_KJ = np.linalg.solve(self._products_NN[np.ix_(rows_M, rows_M)], missing_MK).T @ self._v_NJ[rows_M]
        return change_KJ if start_KJ is None else start_KJ + change_KJ

    def _validate(self, folds: int) -> Validation | None:
        folds_N = self._labelled.folds_N
        rows_M = np.flatnonzero(folds_N < folds)
        if len(set(folds_N.tolist())) < 2 or not len(rows_M):
            return None
        scores_2NK = np.zeros((2, len(folds_N), len(self._classes)), np.float32)
        for fold in set(folds_N[rows_M].tolist()):
            start_KJ = None if self._start_FKJ is None else self._start_FKJ[fold]
            others_M = np.flatnonzero(folds_N != fold)
            by_fold_M = others_M[np.argsort((folds_N[others_M] - fold) % FOLDS, kind="stable")]
            for scores_NK, used_M in zip(scores_2NK, (others_M, by_fold_M[: (len(others_M) + 1) // 2]), strict=True):
                scores_NK[folds_N == fold] = self._x_NJ[folds_N == fold] @ self._solve(used_M, start_KJ).T
        right, with_half = (scores_2NK[:, rows_M].argmax(axis=2) == self._labels_N[rows_M]).sum(axis=1).tolist()
        return Validation(rows_M, softmax(scores_2NK[0, rows_M]), right, with_half)
