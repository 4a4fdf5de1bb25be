"""The classifier solved from sums: its accuracy, its reproducibility, and which devices have wrong labels."""

import numpy as np
import pytest

from bitfleet.protocol.classifier.conflicts import Examiner, Sides, Standing
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.ridge import solve

CLASSES, INPUTS, STEP = 6, 24, 0.02


def _pictures(count, seed=0, labels=None):
    """Features of classes that differ in some inputs, with folds and labels."""
    rng = np.random.default_rng(seed)
    labels_N = rng.integers(0, CLASSES, count) if labels is None else np.array(labels)
    centres_KI = np.random.default_rng(99).integers(0, 160, (CLASSES, INPUTS))
    codes_NI = np.clip(centres_KI[labels_N] + rng.normal(0, 25, (len(labels_N), INPUTS)), 0, 255).astype(np.uint8)
    return codes_NI, labels_N, rng.integers(0, FOLDS, len(labels_N))


def _contradicting(parts):
    def add_up(some):
        return sum((parts[at] for at in some[1:]), parts[some[0]])

    standings = dict.fromkeys(range(len(parts)), Standing.CHANGED)
    return list(Sides(standings, parts.__getitem__, add_up, Examiner()).decide(standings).held_back)


def _answers(solved, codes_NI):
    return solved.labels_K[(codes_NI * STEP @ solved.layer_KJ[:, :-1].T + solved.layer_KJ[:, -1]).argmax(axis=1)]


def test_the_classifier_predicts_new_pictures_and_reports_its_accuracy():
    learned, (codes_NI, labels_N, _) = _pictures(200), _pictures(1000, seed=1)
    solved = solve(FeatureSums.of(*learned), STEP)
    right = (_answers(solved, codes_NI) == labels_N).mean()
    assert right > 0.95
    codes, labels, folds = learned
    judged = (solved.held_out.answers(codes.astype(np.float32) * np.float32(STEP), folds) == labels).mean()
    assert judged == pytest.approx(right, abs=0.04)


def test_held_out_classifiers_have_not_seen_the_label():
    """One picture has a unique label, which only a classifier that has seen it could predict."""
    codes_NI, labels_N, folds_N = _pictures(120)
    labels_N[0] = (labels_N[0] + 1) % CLASSES
    solved = solve(FeatureSums.of(codes_NI, labels_N, folds_N), STEP)
    answer = solved.held_out.answers(codes_NI[:1].astype(np.float32) * np.float32(STEP), folds_N[:1])
    assert answer != labels_N[0]


def test_equal_sums_give_equal_bits_in_any_order():
    pictures, rng = _pictures(90), np.random.default_rng(3)
    whole = solve(FeatureSums.of(*pictures), STEP)
    order = rng.permutation(90)
    parts = [FeatureSums.of(*(each[order[start::7]] for each in pictures)) for start in range(7)]
    again = solve(sum(parts[1:], parts[0]), STEP)
    assert (whole.layer_KJ == again.layer_KJ).all()
    assert (whole.held_out.layers_FKJ == again.held_out.layers_FKJ).all()


def test_a_class_with_few_pictures_is_still_predicted():
    labels = np.repeat(np.arange(CLASSES), [40, 40, 40, 40, 40, 3])
    solved = solve(FeatureSums.of(*_pictures(0, labels=labels)), STEP)
    codes_NI, _, _ = _pictures(0, seed=5, labels=[5] * 100)
    assert (_answers(solved, codes_NI) == 5).mean() > 0.8


def test_a_single_class_cannot_be_solved():
    with pytest.raises(ValueError, match="expected at least 2"):
        solve(FeatureSums.of(*_pictures(0, labels=[3] * 10)), STEP)


@pytest.mark.parametrize("devices", [3, 10, 60])
def test_a_device_with_wrong_labels_is_found(devices):
    rng, parts = np.random.default_rng(0), []
    for device in range(devices):
        codes_NI, labels_N, folds_N = _pictures(30, seed=device)
        parts.append(FeatureSums.of(codes_NI, rng.permutation(labels_N) if device == 1 else labels_N, folds_N))
    assert _contradicting(parts) == [1]


def test_devices_with_unique_classes_are_not_suspected():
    parts = [FeatureSums.of(*_pictures(0, seed=each, labels=[each] * 20 + [each + 3] * 20)) for each in range(3)]
    assert _contradicting(parts) == []


def test_of_two_devices_neither_is_left_out():
    codes_NI, labels_N, folds_N = _pictures(60)
    other = (labels_N + 1) % CLASSES
    assert _contradicting([FeatureSums.of(codes_NI, labels, folds_N) for labels in (labels_N, other)]) == []
