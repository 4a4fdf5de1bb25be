"""A device adapts the fleet's classifier, of which it has only the held-out ones."""

import numpy as np

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums


def test_the_fleets_classifier_follows_from_the_held_out_ones() -> None:
    rng = np.random.default_rng(0)
    labels_N, folds_N = np.arange(240) % 3, rng.integers(0, FOLDS, 240)
    codes_NI = (rng.integers(0, 200, (240, 20)) + 20 * labels_N[:, None]).astype(np.uint8)
    solved = ridge.solve(FeatureSums.of(codes_NI, labels_N, folds_N), 0.5)
    found_KJ = solved.held_out.layers_FKJ.sum(axis=0) / (FOLDS - 1)
    np.testing.assert_allclose(found_KJ, solved.layer_KJ, atol=1e-3 * np.abs(solved.layer_KJ).max())
