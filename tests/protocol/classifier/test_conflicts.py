"""Wrong labels are told from a site that only looks different, and test pictures overrule the majority."""

from functools import reduce
from operator import add

import numpy as np
import pytest

from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.conflicts import Cause, Examiner, HoldOutCodes, Sides, Standing, _left_out_scores
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums

pytestmark = pytest.mark.quick
CLASSES, INPUTS = 4, 96
CENTRES_KI = np.random.default_rng(0).uniform(60, 160, (CLASSES, INPUTS))
SWAP_K = np.array([1, 0, 2, 3])


def pictures(seed: int, count: int = 80, centres_KI: np.ndarray = CENTRES_KI) -> tuple[np.ndarray, np.ndarray]:
    labels_N = np.arange(count) % CLASSES
    noise_NI = np.random.default_rng(seed).normal(0, 25, (count, INPUTS))
    return np.clip(centres_KI[labels_N] + noise_NI, 0, 255).astype(np.uint8), labels_N


def sums(codes_NI: np.ndarray, labels_N: np.ndarray) -> FeatureSums:
    return FeatureSums.of(codes_NI, labels_N, np.arange(len(labels_N)) // CLASSES % FOLDS)


def swapped(seed: int) -> FeatureSums:
    codes_NI, labels_N = pictures(seed)
    return sums(codes_NI, SWAP_K[labels_N])


def causes(part: FeatureSums, others: FeatureSums, examiner: Examiner | None = None) -> list[tuple]:
    found = (examiner or Examiner()).conflicts(part, others, is_included=False)
    return [(each.cause, each.labels) for each in found]


def test_only_the_swapped_classes_are_named():
    assert causes(swapped(1), sums(*pictures(2))) == [(Cause.SWAPPED, (0, 1))]


@pytest.mark.parametrize("count", [80, 4000])
def test_a_site_whose_pictures_all_resemble_one_class_has_no_conflict(count):
    """The others' classifier is wrong about three quarters of them."""
    own_KI = np.random.default_rng(7).normal(0, 30, (CLASSES, INPUTS))
    site_KI = CENTRES_KI[0] + own_KI + np.random.default_rng(8).normal(0, 30, INPUTS)
    assert causes(sums(*pictures(1, count, site_KI)), sums(*pictures(2, count))) == []


def test_shuffled_labels_at_the_same_site_are_a_clear_conflict():
    codes_NI, labels_N = pictures(1)
    shuffled = sums(codes_NI, np.random.default_rng(0).permutation(labels_N))
    gravest, *_ = Examiner().conflicts(shuffled, sums(*pictures(2)), is_included=False)
    assert (gravest.cause, gravest.is_clear) == (Cause.MIXED, True)


def test_a_few_pictures_prove_nothing():
    codes_NI, labels_N = pictures(1, 2 * CLASSES)
    assert causes(sums(codes_NI, SWAP_K[labels_N]), sums(*pictures(2))) == []


def test_a_swap_is_found_within_one_of_two_questions_about_the_same_pictures():
    def with_second_question(seed: int, order_K: np.ndarray) -> FeatureSums:
        codes_NI, labels_N = pictures(seed)
        return sums(codes_NI, order_K[labels_N]) + sums(codes_NI, CLASSES + labels_N // 2)

    examiner = Examiner(questions={4: "size", 5: "size"})
    others = with_second_question(2, np.arange(CLASSES))
    assert causes(with_second_question(1, np.arange(CLASSES)), others, examiner) == []
    assert causes(with_second_question(1, SWAP_K), others, examiner) == [(Cause.SWAPPED, (0, 1))]


def test_test_pictures_side_with_one_device_against_two():
    parts = [swapped(1), swapped(2), sums(*pictures(3))]
    standings = dict.fromkeys(range(3), Standing.CHANGED)

    def held_back(hold_out: HoldOutCodes | None) -> list[int]:
        examiner = Examiner(hold_out=hold_out)
        sides = Sides(standings, parts.__getitem__, lambda some: reduce(add, (parts[at] for at in some)), examiner)
        return list(sides.decide(standings).held_back)

    assert held_back(None) == [2]
    assert held_back(HoldOutCodes(*pictures(4, 200), tolerance=0.1)) == [0, 1]


def test_left_out_scores_equal_those_of_solving_without_each_picture():
    codes_NI, labels_N = pictures(1, CLASSES * FOLDS)  # one picture of each class in each fold
    total = sums(codes_NI, labels_N)
    products_JJ, targets_JK = ridge.products(total), ridge.targets(total, total.labels)
    expected_KK = np.zeros((CLASSES, CLASSES))
    for x_J, label in zip(HoldOutCodes(codes_NI, labels_N, 0.0).x_NJ, labels_N, strict=True):
        w_JK = np.linalg.solve(products_JJ - np.outer(x_J, x_J), targets_JK - np.outer(x_J, np.eye(CLASSES)[label]))
        expected_KK[label] += x_J @ w_JK / FOLDS
    assert _left_out_scores(total, total.labels, products_JJ, targets_JK) == pytest.approx(expected_KK, abs=1e-6)
