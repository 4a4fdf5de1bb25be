"""Compute the classifier from feature sums, in closed form.

E. Fanì, R. Camoriano, B. Caputo, M. Ciccone, "Accelerating Heterogeneous Federated Learning with Closed-form
Classifiers", ICML 2024, arXiv 2406.01116 (Fed3R). With P and T from `protocol.classifier.feature_sums`, and a 1
appended to every x for the bias,

    W = (P + λ·I)⁻¹·T        λ = 0.1 · mean |x|², 0 for the bias

is the best linear map from x to the one-hot label y. We add four things:

**Classes with few pictures** hardly affect the squared error and would never be predicted. We therefore multiply the
column of a class with n_c of N pictures by √(N/(K·n_c)). With 30 photographs in each of nine classes and 3 in the
tenth, this raises accuracy from 17 % to 70 % on the tenth class, and from 86 % to 90 % overall.

**Two kinds of features** (`resnet18-layout`) have unrelated scales, so each gets its own λ: 0.3 times its total
variance, divided by its share. This equals scaling the roots to 60 % of the variance and the layout to 40 %.

**Probabilities.** Class scores differ by about 1 at most, so their softmax would be almost uniform. They are stored
times 12, and a model file has the scale that suits the fleet's pictures (`protocol.classifier.confidence`).

**Held-out classifiers** (`protocol.classifier.held_out`) leave one fold's labels out of T, but use all of P, which is
not split into folds. Devices correct for that (`protocol.classifier.estimates`).

A device that has the pictures themselves solves the same problem in its dual form (`Dual`), which is far smaller for a
few hundred pictures.
"""

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, FOLDS, FeatureSums, Int64
from bitfleet.protocol.classifier.held_out import HeldOut

RIDGE: Final = 0.1
SHARPNESS: Final = 12.0
LAYOUT_RIDGE: Final = 0.3
LAYOUT_SHARE: Final = 0.4
"""The layout's share of the features' variance, as a classifier sees them."""
_LEAST_VARIANCE: Final = 1e-6
_GRID: Final = 2.0**-16
"""Results are rounded to this fraction of the largest value, as linear algebra libraries differ in the last bits."""
LEAST_CLASSES: Final = 2
NO_MATTER: Final = 50
"""To save time, a device with under 1/50 of all pictures is evaluated without first removing it from the sums."""
AGREEMENT: Final = 0.1
"""Correct labels from another site agree with the fleet by 0.25 or more, shuffled ones by 0, and swapped ones less."""
HARM: Final = 0.05
"""On photographs, shuffled labels lower the lead of the others' classes by 0.05 to 0.25; correct ones raise it."""

Float64 = npt.NDArray[np.float64]


@dataclass(frozen=True)
class Solved:
    """A classifier, with the held-out classifiers that estimate its accuracy.

    Attributes:
        labels_K: the classes that have pictures.
        layer_KJ: the weights for real-valued features, followed by the bias.
        held_out: for each fold, the classifier computed without that fold's labels.
    """

    labels_K: npt.NDArray[np.int64]
    layer_KJ: Float64
    held_out: HeldOut


def solve(sums: FeatureSums, step: float, roots: int = 0) -> Solved:
    """Compute the classifier for features equal to codes × `step`. Equal sums give identical results.

    If `roots` is set, the first this many features are roots, and the others are the layout.

    Raises:
        ValueError: there are fewer than two classes.
    """
    labels = sums.labels
    if len(labels) < LEAST_CLASSES:
        raise ValueError(f"pictures of {len(labels)} class: expected at least {LEAST_CLASSES}, to tell them apart")
    seen_K = np.array([sums.of_label(label) for label in labels], np.float64)
    targets_FJK = np.stack([_fold_targets(sums, labels, fold) for fold in range(FOLDS)])
    total_JK = targets_FJK.sum(axis=0)
    every_JM = np.concatenate([total_JK, *(total_JK - targets_FJK)], axis=1)
    balance_K = balance(seen_K)
    solved_JFK = np.linalg.solve(products(sums, roots), every_JM).reshape(-1, FOLDS + 1, len(labels)) * balance_K
    layers_FKJ = SHARPNESS * solved_JFK.transpose(1, 2, 0)
    layers_FKJ[..., :-1] /= step * (1 << COARSENESS_BITS)
    labels_K = np.array(labels, np.int64)
    held_out = HeldOut(labels_K, np.stack([rounded(layer) for layer in layers_FKJ[1:]]).astype(np.float32))
    return Solved(labels_K, rounded(layers_FKJ[0]), held_out)


class Dual:
    """Solves on subsets of some pictures, given their features `x_NJ` with a 1 appended. `roots` is as in `solve`."""

    def __init__(self, x_NJ: Float64, roots: int = 0) -> None:
        self._v_NJ = _weighted(x_NJ, roots)
        self._products_NN = self._v_NJ @ x_NJ.T
        ridge = RIDGE * np.trace(self._products_NN) / len(x_NJ)
        self._products_NN[np.diag_indices(len(x_NJ))] += ridge

    def solve(self, y_MK: npt.NDArray[Any], rows_M: npt.NDArray[np.int64]) -> Float64:
        """Return the classifier for these pictures and their one-hot classes."""
        targets_MK = SHARPNESS * balance(y_MK.sum(axis=0)) * y_MK
        found_MK = np.linalg.solve(self._products_NN[np.ix_(rows_M, rows_M)], targets_MK)
        return np.asarray(found_MK.T @ self._v_NJ[rows_M])


def balance(seen_K: Float64) -> Float64:
    return np.sqrt(seen_K.sum() / (len(seen_K) * np.maximum(seen_K, 1)))


def layout_ridge(variance_I: Float64, roots: int) -> Float64:
    """Return each feature's λ for ridge regression, given the features' variances."""
    totals = variance_I[:roots].sum() / (1 - LAYOUT_SHARE), variance_I[roots:].sum() / LAYOUT_SHARE
    return LAYOUT_RIDGE * np.repeat(np.maximum(totals, _LEAST_VARIANCE), [roots, len(variance_I) - roots])


def _weighted(x_NJ: Float64, roots: int) -> Float64:
    """Prepare features for the dual form. Unchanged without `roots`.

    With v as the result, v·xᵀ replaces x·xᵀ, and a solution is a weighted sum of v. That equals centring the features
    and scaling them by `layout_ridge`, such that a tenth of the mean of v·x is the λ of the fleet's classifier.
    """
    if not roots:
        return x_NJ
    x_NI = x_NJ[:, :-1]
    mean_I = x_NJ[:, :-1].mean(axis=0)
    v_NI = (x_NI - mean_I) / layout_ridge(x_NI.var(axis=0), roots)
    return np.column_stack([v_NI, 10 - 1 / LAYOUT_RIDGE - v_NI @ mean_I])


def targets(sums: FeatureSums, labels: Sequence[int]) -> Float64:
    """T, with the number of pictures in its last row: float64[J, K]."""
    return np.sum([_fold_targets(sums, labels, fold) for fold in range(FOLDS)], axis=0)


def _fold_targets(sums: FeatureSums, labels: Sequence[int], fold: int) -> Float64:
    """T of one fold, with the number of pictures in its last row: float64[J, K]."""
    target_JK = np.zeros((sums.inputs + 1, len(labels)))
    for column, label in enumerate(labels):
        if (label, fold) in sums.pictures:
            target_JK[:-1, column] = sums.labelled[label, fold]
            target_JK[-1, column] = sums.pictures[label, fold]
    return target_JK


def augmented(sums: FeatureSums) -> Float64:
    """Return P with a 1 appended to every x: float64[J, J]."""
    products_JJ = np.empty((sums.inputs + 1, sums.inputs + 1))
    products_JJ[:-1, :-1], products_JJ[-1, -1] = sums.products_II, sums.count
    products_JJ[-1, :-1] = products_JJ[:-1, -1] = sum(sums.labelled.values(), np.zeros(sums.inputs, np.int64))
    return products_JJ


def products(sums: FeatureSums, roots: int = 0, strength: float = 1.0) -> Float64:
    """P + λ·I, with λ multiplied by `strength`."""
    products_JJ = augmented(sums)
    features = np.arange(sums.inputs)
    penalty_I = penalty(products_JJ[features, features], products_JJ[-1, :-1], sums.count, roots)
    products_JJ[features, features] += strength * penalty_I
    return products_JJ


def penalty(squares_I: Float64, sums_I: Float64, count: float, roots: int) -> Float64:
    """Return each feature's λ, given its sum of squares and its sum over `count` pictures."""
    if roots:
        return layout_ridge(squares_I / count - (sums_I / count) ** 2, roots)
    return np.full(len(squares_I), RIDGE * squares_I.sum() / count)


def rounded(values: npt.NDArray[Any]) -> Float64:
    """Round a solution to `_GRID`."""
    unit = np.exp2(np.ceil(np.log2(np.abs(values).max() or 1.0))) * _GRID
    return np.asarray(np.rint(values / unit) * unit)


# --- Regression on rows ---
# Ridge regression on the rows that feature sums are made of, for a device with fewer rows than features.
#
# The results are those of `solve`, but take systems of R equations instead of J. With 100 pictures and their turned
# copies, a device's cross-validation is several times as fast.
#
# Shapes: R rows, I features, J = I + 1, K classes.


@dataclass(frozen=True)
class Rows:
    """Rows x with P = xᵀ·x. The last column is 1 for a picture, and 0 for a contrast between its turned copies."""

    x_RJ: Float64
    labels_R: Int64
    folds_R: Int64

    def take(self, mask_R: npt.NDArray[np.bool_]) -> "Rows":
        return Rows(self.x_RJ[mask_R], self.labels_R[mask_R], self.folds_R[mask_R])

    @property
    def labels(self) -> tuple[int, ...]:
        """The classes that have at least one picture, in ascending order."""
        return tuple(np.unique(self.labels_R).tolist())

    @property
    def pictures(self) -> Counter[tuple[int, int]]:
        """Picture counts by class and fold."""
        is_picture_R = self.x_RJ[:, -1] > 0
        return Counter(zip(self.labels_R[is_picture_R].tolist(), self.folds_R[is_picture_R].tolist(), strict=True))

    @property
    def sums_J(self) -> Float64:
        """Σ x over the pictures, which ends with their number."""
        return self.x_RJ[:, -1] @ self.x_RJ

    def penalty(self, roots: int) -> Float64:
        """Return each feature's λ."""
        sums_J = self.sums_J
        return penalty(np.square(self.x_RJ[:, :-1]).sum(axis=0), sums_J[:-1], sums_J[-1], roots)

    def classifier(self, step: float, roots: int) -> Float64:
        """Return the `layer_KJ` of `ridge.solve`. Raise ValueError where that does."""
        y_RK = (self.labels_R[:, None] == np.unique(self.labels_R)) * self.x_RJ[:, -1:]
        if y_RK.shape[1] < LEAST_CLASSES:
            raise ValueError(f"expected pictures of at least {LEAST_CLASSES} classes")
        w_JK = regress(self.x_RJ, y_RK, self.penalty(roots)) * balance(y_RK.sum(axis=0))
        w_JK[:-1] /= step * (1 << COARSENESS_BITS)
        return rounded(SHARPNESS * w_JK.T)


def regress(x_RJ: Float64, y_RK: Float64, penalty_I: Float64) -> Float64:
    """Return (xᵀ·x + λ)⁻¹·xᵀ·y. The last column has no λ, so it is projected out first."""
    if not penalty_I.all():
        raise np.linalg.LinAlgError("all features are 0")
    last_R = x_RJ[:, -1]
    weights_R = last_R / (last_R @ last_R)
    mean_I = weights_R @ x_RJ[:, :-1]
    root_I = np.sqrt(penalty_I)
    z_RI = np.outer(last_R, -mean_I)  # in place from here on, which saves a camera 5 MB
    z_RI += x_RJ[:, :-1]
    z_RI /= root_I
    products_RR = z_RI @ z_RI.T
    products_RR[np.diag_indices(len(z_RI))] += 1
    w_IK = z_RI.T @ np.linalg.solve(products_RR, y_RK) / root_I[:, None]
    return np.vstack([w_IK, weights_R @ y_RK - mean_I @ w_IK])
