"""Finds the labels that are probably wrong: those that trail furthest when their own picture is left out.

Ridge regression gives all these predictions at once: R. Rifkin, R. Lippert, "Notes on Regularized Least Squares", MIT
CSAIL TR-2007-025. With A = P + λ and W = A⁻¹·T as in `protocol.classifier.ridge`, and the leverage h = xᵀ·A⁻¹·x,

    the scores of (x, y) without that picture    =    (Wᵀ·x − h·y) / (1 − h)

The folds that measure the accuracy would name more correct labels, since they leave out a whole day or site.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Final

import numpy as np

from bitfleet.datasets.dataset import Labels
from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.protocol.classifier import ridge
from bitfleet.protocol.classifier.class_names import question_of
from bitfleet.protocol.classifier.confidence import usual_scale
from bitfleet.protocol.classifier.linear import softmax
from bitfleet.protocol.classifier.ridge import Float64

LEAST_PICTURES: Final = 5
"""In a smaller class, a correct picture often resembles none of the others."""


@dataclass(frozen=True, slots=True)
class Suspect:
    """Picture `number` of some features looks more like the class `answer`, whose score is higher by `lead`."""

    number: int
    answer: int
    lead: float
    confidence: float


def find_suspects(features: Features, names: Sequence[str], roots: int) -> list[Suspect]:
    """Return the pictures that get another class, the clearest first. `names` are those of the labels."""
    pictures_K = np.bincount(features.labels_N, minlength=len(names))
    questions_K = np.array(list(map(question_of, names)))
    is_rival_KK = (questions_K[:, None] == questions_K) & (pictures_K > 0)
    balance_K = ridge.balance(pictures_K.astype(np.float64))
    scale = usual_scale(int(np.count_nonzero(pictures_K)))
    suspects = []
    for number, scores_K in enumerate(left_out_scores(features, len(names), roots)):
        label = features.labels_N[number]
        rivals_K = np.where(is_rival_KK[label], balance_K * scores_K, -np.inf)
        answer = int(rivals_K.argmax())
        if answer != label and pictures_K[label] >= LEAST_PICTURES:
            confidence = softmax((scale * rivals_K[None]).astype(np.float32))[0, answer]
            suspects.append(Suspect(number, answer, float(rivals_K[answer] - rivals_K[label]), float(confidence)))
    return sorted(suspects, key=lambda suspect: -suspect.lead)


def left_out_scores(features: Features, classes: int, roots: int) -> Iterator[Float64]:
    """Yield each picture's scores [K] from the regression on all other pictures. Memory does not grow with them."""
    one_hot_KK = np.eye(classes)
    width = features.inputs + 1
    products_JJ = np.zeros((width, width))
    targets_JK = np.zeros((width, classes))
    for x_BJ, labels_B in _blocks(features):
        products_JJ += x_BJ.T @ x_BJ
        targets_JK += x_BJ.T @ one_hot_KK[labels_B]
    inputs = np.arange(width - 1)
    penalty_I = ridge.penalty(products_JJ[inputs, inputs], products_JJ[-1, :-1], len(features), roots)
    products_JJ[inputs, inputs] += np.maximum(penalty_I, 1e-6)
    inverse_JJ = np.linalg.inv(products_JJ)
    w_JK = inverse_JJ @ targets_JK
    for x_BJ, labels_B in _blocks(features):
        leverage_B1 = ((x_BJ @ inverse_JJ) * x_BJ).sum(axis=1, keepdims=True)
        yield from (x_BJ @ w_JK - leverage_B1 * one_hot_KK[labels_B]) / np.maximum(1 - leverage_B1, 1e-9)


def _blocks(features: Features) -> Iterator[tuple[Float64, Labels]]:
    for values_BI, labels_B, _ in features.blocks():
        yield np.column_stack([values_BI, np.ones(len(values_BI))]).astype(np.float64), labels_B
