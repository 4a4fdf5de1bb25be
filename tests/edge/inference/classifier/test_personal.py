"""A device's own classifier: near the fleet's, and better on the device's pictures."""

import numpy as np

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums


def test_it_minimizes_the_loss() -> None:
    """At the minimum of the loss, its gradient is 0: 2·Σ (V·x − y)·xᵀ + 2·λ·(V − W)."""
    rng = np.random.default_rng(0)
    w_KJ, x_NJ, y_NK = rng.normal(size=(3, 20)), rng.normal(size=(50, 20)), rng.normal(size=(50, 3))
    own_KJ = ridge.Dual(x_NJ, 0, corrects=True).solve(y_NK / ridge.SHARPNESS, np.arange(50), w_KJ)
    penalty = ridge.NEARNESS * (x_NJ**2).sum(axis=1).mean()
    np.testing.assert_allclose((own_KJ @ x_NJ.T - y_NK.T) @ x_NJ + penalty * (own_KJ - w_KJ), 0, atol=1e-9)


def test_the_fleets_classifier_follows_from_the_held_out_ones() -> None:
    rng = np.random.default_rng(0)
    labels_N, folds_N = np.arange(240) % 3, rng.integers(0, FOLDS, 240)
    codes_NI = (rng.integers(0, 200, (240, 20)) + 20 * labels_N[:, None]).astype(np.uint8)
    solved = ridge.solve(FeatureSums.of(codes_NI, labels_N, folds_N), 0.5)
    found_KJ = solved.held_out.layers_FKJ.sum(axis=0) / (FOLDS - 1)
    np.testing.assert_allclose(found_KJ, solved.layer_KJ, atol=1e-3 * np.abs(solved.layer_KJ).max())
