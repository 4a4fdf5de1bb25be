"""The standard error of the difference between two models."""

import numpy as np
import pytest

from bitfleet.protocol.classifier.gain import Difference

PICTURES = 300


@pytest.mark.parametrize(("before", "after"), [(0.5, 0.5), (0.7, 0.75), (0.9, 0.8), (0.95, 0.95), (0.99, 0.5)])
def test_the_error_is_that_of_models_that_find_the_same_pictures_hard(before: float, after: float) -> None:
    """A picture's difficulty for a model is mostly shared with the other model."""
    shared, *own = np.random.default_rng(0).standard_normal((3, 1000, PICTURES))
    one, other = (1.5 * shared + noise for noise in own)
    gains = (other < np.quantile(other, after)).mean(axis=1) - (one < np.quantile(one, before)).mean(axis=1)
    assert Difference.of_accuracies(before, after, PICTURES).error == pytest.approx(gains.std(), rel=0.15)


def test_a_perfect_result_on_few_pictures_is_uncertain() -> None:
    assert not Difference.of_accuracies(0.9, 1.0, 10).is_gain(1)
    assert Difference.of_accuracies(0.9, 1.0, 100).is_gain(3)


def test_a_gain_is_the_loss_of_the_other_model() -> None:
    difference = Difference.of_scores(1.0, 1.1, 121)
    assert difference.error == pytest.approx(0.05)
    assert (difference.is_gain(1.9), difference.is_gain(2.1), difference.is_loss(0)) == (True, False, False)
    assert Difference.of_scores(1.1, 1.0, 121).is_loss(1.9)
