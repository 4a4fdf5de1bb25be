"""Cross-validate a device's own classifier with and without flipped copies (BF-253).

The measure is the squared error, which the classifier minimizes. On a few hundred pictures, accuracy changes by chance.
"""

from collections.abc import Sequence
from dataclasses import replace

import numpy as np

from bitfleet.edge.inference.classifier.feature_cache import Features, few_rows_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.protocol.classifier import flips as flip_rules
from bitfleet.protocol.classifier.class_names import labels_by_question
from bitfleet.protocol.classifier.flips import _VALIDATED, ORIENTATIONS, Turn
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES, Float64, regress


def flip_gains(features: Features, model: FeatureModel, names: Sequence[str]) -> dict[int, dict[Turn, float]]:
    """Return by how much each set of flips reduces a picture's error, by its number. All must have their copies.

    A large question is sampled, so that it has fewer rows than features, and the work does not grow with the pictures.
    """
    most = (features.inputs - 1) // ORIENTATIONS
    possible = [flips for flips in _VALIDATED if flips in flip_rules.possible(model.network.input_shape)]
    gains = {}
    for labels in labels_by_question(names):
        numbers_M = np.flatnonzero(np.isin(features.labels_N, labels))
        numbers_M = numbers_M[np.argsort(features.records["pixels"][features.rows_N[numbers_M]])[:most]]
        sample = features.take(numbers_M)
        if len(np.unique(sample.labels_N)) < LEAST_CLASSES:
            continue
        plain_M = _errors(sample, Turn.NONE, model.roots)
        by_flips = {flips: plain_M - _errors(sample, flips, model.roots) for flips in possible}
        for at, number in enumerate(numbers_M.tolist()):
            gains[number] = {flips: float(gains_M[at]) for flips, gains_M in by_flips.items()}
    return gains


def _errors(features: Features, flips: Turn, roots: int) -> Float64:
    """Return each plain picture's error under the classifier of the other folds. 0 if there is no such classifier."""
    plain = few_rows_of(replace(features, turns_N=None))
    rows = few_rows_of(replace(features, turns_N=np.full(len(features), int(flips))))
    assert plain is not None
    assert rows is not None
    errors_N = np.zeros(len(features))
    for fold in np.unique(plain.folds_R):
        seen = rows.take(rows.folds_R != fold)
        labels_K = np.unique(seen.labels_R)
        if len(labels_K) < LEAST_CLASSES or not (penalty_I := seen.penalty(roots)).all():
            continue
        y_RK = (seen.labels_R[:, None] == labels_K) * seen.x_RJ[:, -1:]
        w_JK = regress(seen.x_RJ, y_RK, penalty_I)
        counts_N = (plain.folds_R == fold) & np.isin(plain.labels_R, labels_K)
        unseen = plain.take(counts_N)
        errors_N[counts_N] = np.square(unseen.x_RJ @ w_JK - (unseen.labels_R[:, None] == labels_K)).sum(axis=1)
    return errors_N
