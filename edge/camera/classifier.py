"""The camera's classifier, which learns from new labels within seconds, and its cross-validation.

It is the device's own (`protocol.classifier.site`): the fleet's classifier, adapted to the camera's labels. Once the
agent has learned from the same labels, the camera uses the agent's result (`agents_classifier`). Without a fleet, it
is solved from the labels alone.

It is evaluated by the fleet's rule (`protocol.classifier.held_out`): each picture is classified without the labels of
its fold. Decisions use probabilities at a fixed scale. The confidence that is shown is fitted on those folds.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from typing import Final, Self

import numpy as np
import numpy.typing as npt

from bitfleet.edge.camera.model import Outputs
from bitfleet.edge.camera.similarity import appearance, distances
from bitfleet.protocol.classifier.confidence import UNKNOWN, fitted_scale, spans_folds, usual_scale
from bitfleet.protocol.classifier.feature_sums import FOLDS, Int64
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.linear import LinearClassifier, softmax
from bitfleet.protocol.classifier.ridge import SHARPNESS, Dual, Float64, Rows
from bitfleet.protocol.classifier.site import Adapter
from bitfleet.protocol.model.precision import Float32

Mask = npt.NDArray[np.bool_]

NEIGHBOURS: Final = 3
FAMILIAR_PERCENT: Final = 97
"""A picture is unknown if it looks less like its nearest labelled pictures than this share of the labelled ones look
like those of other folds."""
LAYOUT_PERCENT: Final = 85
LAYOUT_TIMES: Final = 1.1
"""It is also unknown if its layout differs this many times as much as that of this share."""
MIN_FAMILIAR: Final = 20
"""With fewer labelled pictures, nothing is called unknown."""


@dataclass(frozen=True)
class Labelled:
    """Labelled pictures: features, class names and folds. `roots` is that of the `Model`, `held_back` of `Groups`."""

    x_NI: Float32
    names: Sequence[str]
    folds_N: Int64
    roots: int = 0
    held_back: str = ""


@dataclass(frozen=True)
class Familiar:
    """Recognizes pictures that resemble nothing labelled. Softmax cannot: it gives most strangers over 80 %.

    Appearance finds a stranger that fills the picture. In a wide view the seasons change appearance more than a puma
    does, so the layout is compared too, if the model has one. That takes labels of several days: those of one day
    are so alike that known animals would be strangers on the next.
    """

    x_MI: Float32
    limit: float
    classes_K: Mask
    """The classes that have enough pictures on this device to compare with."""
    roots: int = 0
    layout_limit: float = inf

    @classmethod
    def of(cls, labelled: Labelled, classes: Sequence[str]) -> Self | None:
        if len(labelled.names) < MIN_FAMILIAR:
            return None
        x_NI = labelled.x_NI
        roots = labelled.roots
        is_twin_NN = labelled.folds_N[:, None] == labelled.folds_N
        looks_N, layouts_N = (_nearest(np.where(is_twin_NN, np.inf, each)) for each in _differences(x_NI, x_NI, roots))
        if not np.isfinite(looks_N).all():
            return None
        has_enough_K = np.array([labelled.names.count(name) >= NEIGHBOURS for name in classes])
        uses_layout = roots and labelled.held_back
        layout_limit = LAYOUT_TIMES * float(np.percentile(layouts_N, LAYOUT_PERCENT)) if uses_layout else inf
        return cls(x_NI, float(np.percentile(looks_N, FAMILIAR_PERCENT)), has_enough_K, roots, layout_limit)

    def strangers(self, x_NI: Float32) -> Mask:
        looks_N, layouts_N = map(_nearest, _differences(x_NI, self.x_MI, self.roots))
        return (looks_N > self.limit) | (layouts_N > self.layout_limit)


def _differences(x_NI: Float32, others_MI: Float32, roots: int) -> tuple[Float32, Float32]:
    """Return the distances [N, M] in appearance and in layout."""
    looks_NM = distances(appearance(x_NI, roots), appearance(others_MI, roots))
    return looks_NM, _squared_distances(x_NI[:, roots:], others_MI[:, roots:])


def _squared_distances(x_NI: Float32, others_MI: Float32) -> Float32:
    return np.asarray((x_NI**2).sum(axis=1)[:, None] - 2 * x_NI @ others_MI.T + (others_MI**2).sum(axis=1))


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
    """Turns a model's outputs into probabilities. Without `layer_KJ`, it uses the logits of the model's `outputs`.

    Multiplying its logits by `factor` would make the probabilities match its accuracy.
    """

    classes: tuple[str, ...]
    layer_KJ: Float64 | None = None
    familiar: Familiar | None = None
    validation: Validation | None = field(default=None, repr=False)
    uses_fleet: bool = True
    factor: float = 1.0
    outputs: tuple[str, ...] = ()

    @classmethod
    def of_model(cls, titles: Sequence[str], factor: float = 1.0) -> Self | None:
        """Return the model's own classifier, or None if `titles` names fewer than two classes."""
        classes = tuple(dict.fromkeys(filter(None, titles)))
        return cls(classes, factor=factor, outputs=tuple(titles)) if len(classes) > 1 else None

    @property
    def answers(self) -> tuple[str, ...]:
        return (*self.classes, UNKNOWN)

    def logits(self, outputs: Outputs) -> Float32:
        """Return float32[1, K]. The probabilities of a model's outputs with the same class add up."""
        if self.layer_KJ is not None:
            return self._logits_of(outputs.features_I[None])
        logits_O = outputs.logits_O[: len(self.outputs)] / self.factor
        is_class_KO = np.array(self.classes)[:, None] == np.array(self.outputs)
        return np.asarray(np.logaddexp.reduce(np.where(is_class_KO, logits_O, -np.inf), axis=1)[None])

    def classify(self, outputs: Outputs) -> Float32:
        """Return the probability of each of `answers`."""
        if self.layer_KJ is None:
            return np.append(softmax(self.logits(outputs))[0], 0).astype(np.float32)
        return self.classify_features(outputs.features_I[None])[0]

    def classify_features(self, x_NI: Float32) -> Float32:
        """Return float32[N, len(answers)]. Requires `layer_KJ`."""
        p_NK = softmax(self._logits_of(x_NI))
        unknown_N = np.zeros(len(x_NI), bool)
        if self.familiar:
            unknown_N = self.familiar.strangers(x_NI) & self.familiar.classes_K[p_NK.argmax(axis=1)]
        return np.column_stack([p_NK * ~unknown_N[:, None], unknown_N])

    def _logits_of(self, x_NI: Float32) -> Float32:
        assert self.layer_KJ is not None
        return LinearClassifier(self.classes, layer_OJ=self.layer_KJ).logits(x_NI)


def fit(
    labelled: Labelled, titles: Sequence[str], fleet: HeldOut | None, folds: int = FOLDS, factor: float = 1.0
) -> Classifier | None:
    """Return the classifier, or None if fewer than two classes are known.

    Args:
        labelled: the device's pictures.
        titles: the question's class for each of the model's outputs, or an empty string.
        fleet: the model's held-out classifiers, if the device has them.
        folds: how many folds to evaluate on.
        factor: that of the model.
    """
    own = tuple(sorted(set(labelled.names)))
    if fleet is not None and own:
        theirs = [titles[label] for label in fleet.labels_K.tolist()]
        classes = (*theirs, *(name for name in own if name not in theirs))
        if len(classes) > 1:
            start = fleet.mixed(np.arange(len(classes)), np.eye(len(classes), len(theirs), dtype=np.float32))
            return _learned(labelled, classes, folds, start)
    return _learned(labelled, own, folds) if len(own) > 1 else Classifier.of_model(titles, factor)


def _solver(rows: Rows, roots: int, fleet: HeldOut | None) -> Callable[[Int64, int | None], Float64]:
    """Return a function that learns from some of the rows. With a fold, it starts from that fold's classifier."""
    if fleet is None:
        dual = Dual(rows.x_RJ, roots)
        y_NK = rows.labels_R[:, None] == np.unique(rows.labels_R)
        return lambda used_M, _: dual.solve(y_NK[used_M], used_M)
    adapter = Adapter(fleet, 1.0, roots)

    def adapted(used_M: Int64, fold: int | None) -> Float64:
        start_KJ = None if fold is None else fleet.layers_FKJ[fold].astype(np.float64)
        return adapter.adapted(Rows(rows.x_RJ[used_M], rows.labels_R[used_M], rows.folds_R[used_M]), start_KJ)

    return adapted


def _learned(labelled: Labelled, classes: tuple[str, ...], folds: int, fleet: HeldOut | None = None) -> Classifier:
    """Solve a classifier, from zero or from the `fleet`'s, and cross-validate it."""
    x_NJ = np.column_stack([labelled.x_NI, np.ones(len(labelled.names))])
    folds_N = labelled.folds_N
    labels_N = np.array([classes.index(name) for name in labelled.names])
    solve = _solver(Rows(x_NJ, labels_N, folds_N), labelled.roots, fleet)
    layer_KJ = solve(np.arange(len(x_NJ)), None)
    is_judged_N = spans_folds(labels_N, folds_N)
    if fleet is not None:
        is_judged_N |= fleet.has_weights_FK[folds_N, labels_N]
    rows_M = np.flatnonzero(is_judged_N & (folds_N < folds))
    validation = None
    scale = usual_scale(len(classes))
    if len(set(folds_N.tolist())) > 1 and len(rows_M):
        scores_2NK = np.zeros((2, len(folds_N), len(classes)), np.float32)
        for fold in set(folds_N[rows_M].tolist()):
            others_M = np.flatnonzero(folds_N != fold)
            by_fold_M = others_M[np.argsort((folds_N[others_M] - fold) % FOLDS, kind="stable")]
            for scores_NK, used_M in zip(scores_2NK, (others_M, by_fold_M[: (len(others_M) + 1) // 2]), strict=True):
                scores_NK[folds_N == fold] = x_NJ[folds_N == fold] @ solve(used_M, fold).T
        right, with_half = (scores_2NK[:, rows_M].argmax(axis=2) == labels_N[rows_M]).sum(axis=1).tolist()
        validation = Validation(rows_M, softmax(scores_2NK[0, rows_M]), right, with_half)
        fitted = fitted_scale(scores_2NK[0, rows_M].astype(np.float64) / SHARPNESS, labels_N[rows_M])
        scale = fitted if labelled.held_back else min(fitted, scale)
    return Classifier(
        classes, layer_KJ, Familiar.of(labelled, classes), validation, fleet is not None, scale / SHARPNESS
    )
