"""Unlabelled pictures, which the top rung labels for a lower one (BF-162).

G. Hinton, O. Vinyals, J. Dean, "Distilling the Knowledge in a Neural Network", 2015, arXiv 1503.02531. The lower rung's
classifier also learns the teacher's probabilities. Each picture counts as `COPIES` pictures, which are divided among
the classes by these probabilities. The result is ordinary feature sums.

They stay apart from the sums of labelled pictures. Held-out classifiers never see them, so they cannot raise a
measured accuracy. What they change in the classifier is a correction, which is in the model file's metadata.
"""

from base64 import b64encode
from math import sqrt
from typing import Final

import numpy as np

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import COARSENESS_BITS, FeatureSums, Int64, coarse
from bitfleet.protocol.classifier.held_out import CORRECTION
from bitfleet.protocol.classifier.ridge import SHARPNESS, Float64
from bitfleet.protocol.model.precision import UInt8

CAPABILITY: Final = "model-labelled"
"""A device that can label its unlabelled pictures with a teacher lists this among its codecs."""
COUNT: Final = "model_labelled"
"""The key in a model file's metadata for the number of such pictures behind its classifier."""
COPIES: Final = 16
MOST_WEIGHT: Final = 4.0
"""Model-labelled pictures together weigh at most this many times as much as the labelled ones."""


def sums_of(codes_NI: UInt8, logits_NK: Float64, labels_K: Int64) -> FeatureSums:
    """Sum a lower rung's codes under the probabilities that the teacher's classifier gives for the classes."""
    scores_NK = 3 * sqrt(len(labels_K)) / SHARPNESS * logits_NK
    odds_NK = np.exp(scores_NK - scores_NK.max(axis=1, keepdims=True))
    until_NK = np.rint(COPIES * odds_NK.cumsum(axis=1) / odds_NK.sum(axis=1, keepdims=True))
    copies_NK = np.diff(until_NK, axis=1, prepend=0)
    x_NI = coarse(codes_NI).astype(np.float64)
    totals_KI = (copies_NK.T @ x_NI).astype(np.int64)
    used = [(at, (int(labels_K[at]), 0)) for at in np.flatnonzero(copies_NK.any(axis=0))]
    return FeatureSums(
        COPIES * (x_NI.T @ x_NI).astype(np.int64),
        {kind: totals_KI[at] for at, kind in used},
        {kind: int(copies_NK[:, at].sum()) for at, kind in used},
    )


def solve(labelled: FeatureSums, guessed: FeatureSums, step: float, roots: int) -> Float64:
    """Return the classifier [K, J] for both kinds of pictures. The arguments are as in `ridge.solve`."""
    weight = min(1 / COPIES, MOST_WEIGHT * labelled.count / guessed.count)
    products_JJ = ridge.products(labelled, roots) + weight * ridge.augmented(guessed)
    targets_JK = ridge.targets(labelled, labelled.labels) + weight * ridge.targets(guessed, labelled.labels)
    layer_KJ = SHARPNESS * (np.linalg.solve(products_JJ, targets_JK) * ridge.balance(targets_JK[-1])).T
    layer_KJ[:, :-1] /= step * (1 << COARSENESS_BITS)
    return ridge.rounded(layer_KJ)


def agrees(labelled: FeatureSums, guessed: FeatureSums, roots: int) -> bool:
    """Whether a classifier from the model-labelled pictures alone fits the labelled ones better than zeros do."""
    if not set(guessed.labels) <= set(labelled.labels):
        return False
    w_JK = np.linalg.solve(ridge.products(guessed, roots, COPIES), ridge.targets(guessed, labelled.labels))
    return bool((w_JK * (2 * ridge.targets(labelled, labelled.labels) - ridge.augmented(labelled) @ w_JK)).sum() > 0)


def facts(guessed: FeatureSums, correction_KJ: Float64) -> dict[str, str]:
    """Return the metadata of a model file whose classifier these sums have changed by `correction_KJ`."""
    return {COUNT: str(guessed.count // COPIES), CORRECTION: b64encode(correction_KJ.astype("<f2").tobytes()).decode()}
