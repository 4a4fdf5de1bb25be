"""Estimates of how a solved classifier does on pictures unlike its own, computed from feature sums."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import Final

import numpy as np

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES, NO_MATTER, Float64, Rows, regress

MOST_SITES: Final = 6
"""How many devices are left out in turn. Each takes a tenth of a second."""
DRAWS: Final = 200
MOST_CLASSES: Final = 50
"""Scores are drawn for at most this many of a device's classes."""
_BIAS_WEIGHT: Final = 0.05
"""How firmly a picture of another device fixes the mean score. Fitted to exact cross-validation on five sets."""


def without_own(
    held_out: HeldOut,
    own: Rows | FeatureSums,
    of_fold: Callable[[int], FeatureSums],
    share: float,
    step: float,
    roots: int,
) -> HeldOut:
    """Remove each fold's pictures from its classifier, which so far lacks only their labels.

    A whole day or object without labels still changes the classifier: on digits of other meters it makes the accuracy
    12 points too high, and on other days of a camera trap 8 too low. With A = P + λ and P_f over the fold alone,

        w' = (A − P_f)⁻¹·A·w

    This is exact if the device has all pictures. Otherwise it does not know A, and takes the others for a larger λ.

    Args:
        held_out: the fleet's classifiers.
        own: the device's pictures. If they are few, their rows give the same result sooner than their sums.
        of_fold: returns the sums of those in one fold. Rows do not need it.
        share: the fraction of the fleet's pictures that the device has.
        step: as in `ridge.solve`.
        roots: as in `ridge.solve`.
    """
    pictures = own.pictures
    folds = sorted({fold for _, fold in pictures})
    if len(folds) < 2 or share * NO_MATTER < 1:
        return held_out
    sums_J = own.sums_J if isinstance(own, Rows) else ridge.augmented(own)[-1]
    count = sums_J[-1]
    others_J = np.sqrt(_BIAS_WEIGHT * (1 / share - 1) / count) * sums_J
    if isinstance(own, Rows):
        forget = _by_rows(own, others_J, own.penalty(roots) / share)
    else:
        forget = _by_sums(ridge.products(own, roots, 1 / share) + np.outer(others_J, others_J), of_fold)
    unit_J = np.append(np.full(len(sums_J) - 1, step * (1 << COARSENESS_BITS)), 1.0)
    layers_FKJ = held_out.layers_FKJ.copy()
    labels = held_out.labels_K.tolist()
    counts_FK = np.array([[pictures.get((label, fold), 0) for label in labels] for fold in range(FOLDS)])
    seen_K = np.maximum(1, counts_FK.sum(axis=0))
    if share < 1:
        seen_K = np.maximum(seen_K, class_shares(held_out) * count / share)
    for fold in folds:
        w_JK = forget(fold, (layers_FKJ[fold] * unit_J).T)
        left_K = np.maximum(1, seen_K - counts_FK[fold]) / seen_K
        layers_FKJ[fold] = w_JK.T / unit_J / np.sqrt(left_K)[:, None]  # classes balanced again
    return replace(held_out, layers_FKJ=layers_FKJ)


def _by_sums(a_JJ: Float64, of_fold: Callable[[int], FeatureSums]) -> Callable[[int, Float64], Float64]:
    return lambda fold, w_JK: np.asarray(np.linalg.solve(a_JJ - ridge.augmented(of_fold(fold)), a_JJ @ w_JK))


def _by_rows(rows: Rows, others_J: Float64, penalty_I: Float64) -> Callable[[int, Float64], Float64]:
    """With a fold's rows x and v = A⁻¹·xᵀ, Woodbury's identity gives w' = w + v·(1 − x·v)⁻¹·x·w."""
    count = len(rows.x_RJ)
    v_JR = regress(np.vstack([rows.x_RJ, others_J]), np.eye(count + 1, count), penalty_I)

    def forget(fold: int, w_JK: Float64) -> Float64:
        x_FJ = rows.x_RJ[rows.folds_R == fold]
        v_JF = v_JR[:, rows.folds_R == fold]
        return w_JK + v_JF @ np.linalg.solve(np.eye(len(x_FJ)) - x_FJ @ v_JF, x_FJ @ w_JK)

    return forget


def class_shares(held_out: HeldOut) -> Float64:
    """Return each class's share of the fleet's pictures. Before `ridge.balance`, the scores add up to a constant."""
    whole_JK = held_out.layers_FKJ.sum(axis=0, dtype=np.float64).T
    constant_J = np.append(np.zeros(len(whole_JK) - 1), 1.0)
    squares_K = np.linalg.lstsq(whole_JK, constant_J, rcond=None)[0] ** 2
    return np.asarray(squares_K / (squares_K.sum() or 1))


def at_new_site(total: FeatureSums, sites: Iterable[FeatureSums], roots: int) -> float | None:
    """Estimate each site's accuracy with a classifier solved from the others. None without shared classes.

    The sums give the mean and covariance of a site's scores, which are taken to be normally distributed. On seven sets
    of photographs, that was 3 points too high on average.
    """
    right = pictures = 0.0
    for site in sites:
        others = total - site
        shared = sorted(set(others.labels) & set(site.labels))
        if shared and len(others.labels) >= LEAST_CLASSES:
            targets_JK = ridge.targets(others, others.labels)
            w_JK = np.linalg.solve(ridge.products(others, roots), targets_JK) * ridge.balance(targets_JK[-1])
            noise_DK = _noise(w_JK, site)
            for label in shared[:: 1 + len(shared) // MOST_CLASSES]:
                sum_J = ridge.targets(site, [label])[:, 0]
                answers_D = (sum_J @ w_JK / sum_J[-1] + noise_DK).argmax(axis=1)
                right += sum_J[-1] * float(np.mean(answers_D == others.labels.index(label)))
                pictures += sum_J[-1]
    return float(right / pictures) if pictures else None


def _noise(w_JK: Float64, site: FeatureSums) -> Float64:
    """Draw deviations of a site's scores from their class means."""
    targets_JC = ridge.targets(site, site.labels)
    scores_KC = w_JK.T @ targets_JC
    scatter_KK = w_JK.T @ ridge.augmented(site) @ w_JK - (scores_KC / targets_JC[-1]) @ scores_KC.T
    variance_K, axes_KK = np.linalg.eigh(scatter_KK / max(1, site.count - len(site.labels)))
    normal_DK = np.random.default_rng(0).standard_normal((DRAWS, len(variance_K)))
    noise_DK: Float64 = (normal_DK * np.sqrt(variance_K.clip(0))) @ axes_KK.T
    return noise_DK
