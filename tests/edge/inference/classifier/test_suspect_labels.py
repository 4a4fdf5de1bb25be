"""Wrong labels are found by leaving out each picture, and few pictures get the usual confidence."""

import numpy as np

from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.edge.inference.classifier.picture_checks import find_suspects, left_out_scores
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.accuracy import are_too_few


def features_showing(scenes_N: np.ndarray, labels_N: np.ndarray) -> Features:
    records = np.zeros(len(scenes_N), [("values", "u1", 12), ("fold", "u1")])
    records["values"] = 100 * np.eye(12)[scenes_N] + np.random.default_rng(0).integers(0, 30, (len(scenes_N), 12))
    return Features(records, np.arange(len(scenes_N)), labels_N, (), (), ())


def test_the_closed_form_equals_solving_without_each_picture() -> None:
    labels_N = np.arange(9) % 3
    features = features_showing(labels_N, labels_N)
    x_NI = features.records["values"].astype(float)
    penalty_J = np.append(ridge.penalty((x_NI**2).sum(axis=0), x_NI.sum(axis=0), 9, 8), 0)
    x_NJ = np.column_stack([x_NI, np.ones(9)])
    for at, scores_K in enumerate(left_out_scores(features, 3, roots=8)):
        others_MJ = np.delete(x_NJ, at, axis=0)
        targets_JK = others_MJ.T @ np.eye(3)[np.delete(labels_N, at)]
        w_JK = np.linalg.solve(others_MJ.T @ others_MJ + np.diag(penalty_J), targets_JK)
        np.testing.assert_allclose(scores_K, x_NJ[at] @ w_JK, atol=1e-9)


def test_a_wrong_label_is_named_but_no_tiny_class_and_no_other_question() -> None:
    scenes_N = np.array([0] * 40 + [1] * 40 + [0] * 60 + [1])
    labels_N = np.array([1] + [0] * 39 + [1] * 40 + [2] * 60 + [3])
    suspects = find_suspects(features_showing(scenes_N, labels_N), ("cat", "fox", "gate = open", "owl"), roots=0)
    assert [(each.number, each.answer) for each in suspects] == [(0, 0)]


def test_the_median_class_decides_whether_pictures_are_too_few() -> None:
    assert are_too_few([500, 4, 3])
    assert not are_too_few([30, 30, 0])
