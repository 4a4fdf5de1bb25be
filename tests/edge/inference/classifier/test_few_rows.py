"""With few pictures, a device solves on their rows, and gets what their sums would give."""

import numpy as np
import pytest

from bitfleet.edge.inference.classifier.feature_cache import Features, few_rows_of, sums_of
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.estimates import without_own

INPUTS = 160


def features_of(count: int) -> Features:
    rng = np.random.default_rng(0)
    records = np.zeros(4 * count, [("values", "u1", INPUTS), ("fold", "u1")])
    records["values"] = rng.integers(0, 256, (4 * count, INPUTS))
    records["fold"] = rng.integers(0, 5, 4 * count)
    rows = np.arange(4 * count).reshape(count, 4)
    labels = rng.choice([0, 3, 7], count)
    return Features(records, rows[:, 0], labels, (), (), (), copies_NT=rows[:, 1:], turns_N=labels)


@pytest.mark.parametrize("roots", [0, 100])
@pytest.mark.parametrize("share", [1.0, 0.3])
def test_rows_give_the_classifiers_of_sums(roots, share) -> None:
    features = features_of(36)
    rows = few_rows_of(features)
    sums = sums_of(features)
    solved = ridge.solve(sums, 0.1, roots)
    np.testing.assert_array_equal(rows.x_RJ.T @ rows.x_RJ, ridge.augmented(sums))
    np.testing.assert_array_equal(rows.classifier(0.1, roots), solved.layer_KJ)

    def of_fold(fold):
        return sums_of(features.take(np.flatnonzero(features.folds_N == fold)))

    plain = without_own(solved.held_out, sums, of_fold, share, 0.1, roots)
    fast = without_own(solved.held_out, rows, of_fold, share, 0.1, roots)
    np.testing.assert_allclose(fast.layers_FKJ, plain.layers_FKJ, atol=1e-5)


def test_many_pictures_are_left_to_their_sums() -> None:
    assert few_rows_of(features_of(INPUTS)) is None
