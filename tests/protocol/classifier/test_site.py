"""A device's own classifier, on sites that draw their classes in their own way."""

import numpy as np
import pytest

from bitfleet.protocol.classifier import flips, ridge, site
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums, coarse
from bitfleet.protocol.classifier.ridge import Rows
from bitfleet.protocol.classifier.site import Adapter

FEATURES = 48
CLASSES = 4
STEP = 0.01
UNIT = 8 * STEP


def pictures(site, counts, seed=0, style=14.0):
    """Return codes, labels and folds. Each site moves each class by `style`."""
    means_KI = np.random.default_rng(0).normal(120, 9, (CLASSES, FEATURES))
    means_KI += np.random.default_rng(100 + site).normal(0, style, means_KI.shape)
    labels_N = np.repeat(np.arange(len(counts)), counts)
    noise_NI = np.random.default_rng([site, seed]).normal(0, 22, (len(labels_N), FEATURES))
    return (means_KI[labels_N] + noise_NI).clip(0, 255).astype(np.uint8), labels_N, np.arange(len(labels_N)) % FOLDS


def rows(codes_NI, labels_N, folds_N):
    return Rows(np.column_stack([coarse(codes_NI), np.ones(len(labels_N))]), labels_N, folds_N)


def adapter(*own, style=14.0, **more):
    parts = [*own, *(pictures(site, [40] * CLASSES, style=style) for site in range(1, 9))]
    total = sum((FeatureSums.of(*each) for each in parts), FeatureSums.none(FEATURES))
    return Adapter(ridge.solve(total, STEP, FEATURES // 2).held_out, UNIT, FEATURES // 2, **more)


def accuracy(layer_KJ, codes_NI, labels_N, _folds_N):
    return np.mean((STEP * codes_NI @ layer_KJ[:, :-1].T + layer_KJ[:, -1]).argmax(axis=1) == labels_N)


def test_a_site_gains_on_its_own_classes():
    own = pictures(0, [30] * CLASSES)
    fleet = adapter(own)
    new = pictures(0, [200] * CLASSES, seed=1)
    assert accuracy(fleet.adapted(rows(*own)), *new) > accuracy(fleet.fleet.whole(), *new) + 0.03


def test_a_site_keeps_the_classes_that_it_lacks():
    own = pictures(0, [30, 30, 30], style=5)
    fleet = adapter(own, style=5)
    lacking = pictures(0, [0, 0, 0, 400], seed=1, style=5)
    assert accuracy(fleet.adapted(rows(*own)), *lacking) > accuracy(fleet.fleet.whole(), *lacking) - 0.03


def test_a_class_that_is_rare_in_the_fleet_does_not_take_over_its_site():
    own = pictures(0, [24, 24, 24, 6], style=0)
    total = FeatureSums.of(*own) + FeatureSums.of(*pictures(1, [2000] * 3, style=0))
    fleet = Adapter(ridge.solve(total, STEP, FEATURES // 2).held_out, UNIT, FEATURES // 2)
    new = pictures(0, [200] * 3, seed=1, style=0)
    assert accuracy(fleet.adapted(rows(*own)), *new) > 0.75


def test_labels_win_over_a_class_that_the_site_lacks():
    codes_NI, labels_N, folds_N = pictures(0, [30, 0, 0, 30], style=0)
    own = codes_NI, np.minimum(labels_N, 1), folds_N
    assert accuracy(adapter(style=0).adapted(rows(*own)), *own) > 0.9


def test_sums_give_the_same_classifier_as_rows_with_flipped_copies():
    codes_NI, labels_N, folds_N = pictures(0, [9, 5, 7])
    both_VNI = np.stack([codes_NI, codes_NI[:, ::-1]])
    means_NI, contrasts_DI = flips.means_and_contrasts(both_VNI)
    x_RJ = np.column_stack([np.vstack([coarse(means_NI), contrasts_DI]), np.repeat([1, 0], len(labels_N))])
    fleet = adapter()
    from_rows_KJ = fleet.adapted(Rows(x_RJ, np.tile(labels_N, 2), np.tile(folds_N, 2)))
    np.testing.assert_allclose(fleet.adapted(flips.sums_of(both_VNI, labels_N, folds_N)), from_rows_KJ, atol=1e-8)


def test_folds_that_are_held_back_together_are_adapted_as_each_alone_would_be():
    own = rows(*pictures(0, [30, 30, 30]))
    others = own.take(own.folds_R > 1)
    fleet = adapter()
    found_FKJ = fleet.held_out(fleet.fleet, [([0, 1], others)]).layers_FKJ
    for fold in (0, 1):
        np.testing.assert_allclose(found_FKJ[fold], fleet.adapted(others, fleet.fleet.layers_FKJ[fold]), atol=1e-4)
    np.testing.assert_array_equal(found_FKJ[2:], fleet.fleet.layers_FKJ[2:])


@pytest.mark.parametrize("counts", [[], [1], [50]])
def test_fewer_than_two_classes_change_nothing(counts):
    fleet = adapter()
    np.testing.assert_array_equal(fleet.adapted(rows(*pictures(0, counts or [0]))), fleet.fleet.whole())


def test_a_question_without_labels_is_left_alone():
    fleet = adapter(questions=[[0, 1], [2, 3]])
    change_KJ = fleet.adapted(rows(*pictures(0, [20, 20]))) - fleet.fleet.whole()
    assert change_KJ.any(axis=1).tolist() == [True, True, False, False]


def test_merged_labels_count_as_their_class():
    codes_NI, labels_N, folds_N = pictures(0, [20, 20])
    fleet = adapter(same={7: 1})
    merged_KJ = fleet.adapted(FeatureSums.of(codes_NI, 7 * labels_N, folds_N))
    np.testing.assert_allclose(merged_KJ, fleet.adapted(rows(codes_NI, labels_N, folds_N)), atol=1e-8)


def test_guesses_help_a_site_without_labels():
    fleet = adapter(style=9)
    change_KJ = fleet.guessed_change(rows(*pictures(0, [0])), coarse(pictures(0, [50] * CLASSES, style=9)[0]))
    new = pictures(0, [200] * CLASSES, seed=1, style=9)
    assert accuracy(fleet.fleet.whole() + change_KJ, *new) > accuracy(fleet.fleet.whole(), *new) + 0.02


@pytest.mark.parametrize(
    ("labelled", "unlabelled"), [(0, site.LEAST_UNLABELLED - 1), (site.MOST_LABELS + 1, site.MOST_UNLABELLED)]
)
def test_guesses_need_enough_pictures_and_few_labels(labelled, unlabelled):
    unlabelled_UI = coarse(pictures(0, [unlabelled // 2, unlabelled - unlabelled // 2])[0])
    assert adapter().guessed_change(rows(*pictures(0, [labelled])), unlabelled_UI) is None


def test_guesses_are_dropped_where_the_labels_speak_against_them():
    fleet = adapter(style=9)
    unlabelled_UI = coarse(pictures(0, [50] * CLASSES, style=9)[0])
    codes_NI, labels_N, folds_N = pictures(0, [12] * CLASSES, seed=1, style=9)
    assert fleet.guessed_change(rows(codes_NI, labels_N, folds_N), unlabelled_UI) is not None
    as_the_fleet_says_N = fleet.fleet.answers(np.float32(UNIT * coarse(codes_NI)), folds_N)
    assert fleet.guessed_change(rows(codes_NI, as_the_fleet_says_N, folds_N), unlabelled_UI) is None
