"""A classifier's answers and their counts, by hand, and the average with a start model's."""

import numpy as np
import pytest

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.confidence import Centres
from bitfleet.protocol.classifier.feature_sums import FeatureSums
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, UNSURE_ANSWER, LinearClassifier, count_results
from bitfleet.protocol.classifier.start import StartClassifier


def test_a_picture_answers_the_question_of_its_label():
    classifier = LinearClassifier(("a = x", "a = y", "", "b = x", "b = y"), Centres(np.zeros((1, 1), "u1"), 4))
    logits_NO = np.log([[1, 3, 99, 90, 10]] * 4 + [[1, 1.5, 99, 90, 10]])
    labels_N = np.array([1, 0, -1, 3, 1])
    predictions = classifier.decide(logits_NO, np.array([[0], [0], [0], [9], [0]]), labels_N, min_confidence=0.7)
    assert predictions.answers_N.tolist() == [1, 1, 3, UNKNOWN_ANSWER, UNSURE_ANSWER]
    assert predictions.probabilities_NO[0] == pytest.approx([0.25, 0.75, 0, 0.9, 0.1])
    assert count_results(predictions.answers_N, labels_N) == (1, 2, 1, 1)


def pictures(labels, count, seed):
    labels_N = np.repeat(labels, count)
    centres_KI = np.random.default_rng(0).uniform(40, 200, (5, 64))
    return np.random.default_rng(seed).normal(centres_KI[labels_N], 15).clip(0, 255).astype(np.uint8), labels_N


def sums_of(labels, count, seed=2):
    return FeatureSums.of(*pictures(labels, count, seed), np.arange(len(labels) * count) % 8)


@pytest.fixture(scope="module")
def start():
    rows = dict(enumerate(ridge.solve(sums_of([0, 1, 2], 20, seed=1), 1.0).layer_KJ))
    return StartClassifier(rows, dict.fromkeys(rows, 20), {})


@pytest.mark.parametrize("labels", [[0, 1, 2], [0, 1], [0, 1, 3], [0, 1, 2, 3, 4], [3, 4]])
def test_the_average_with_a_start_knows_the_classes_of_both(start, labels):
    sums = sums_of(labels, 5)
    solved = start.averaged_with(ridge.solve(sums, 1.0), sums)
    classifier = LinearClassifier.from_weights(solved.labels_K, solved.layer_KJ)
    assert classifier.test(*pictures(sorted({0, 1, 2, *labels}), 50, seed=3)).accuracy > 0.95
    assert solved.held_out.whole() == pytest.approx(solved.layer_KJ, abs=1e-3)


def test_a_start_is_replaced_by_about_as_many_pictures_of_its_classes(start):
    assert start.is_replaced_by(sums_of([0, 1, 2], 18))
    assert not start.is_replaced_by(sums_of([0, 1, 2, 3], 17))
    assert not start.is_replaced_by(sums_of([0, 1], 100) + sums_of([2], 9))
