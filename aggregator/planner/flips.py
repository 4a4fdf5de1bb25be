"""Which flips keep the classes of a question, which of those help, and when to find that out.

Each fold of a probe is scored by a classifier that was fitted to the plain means of the other folds. The margin of two
classes is by how much each outscores the other on its own pictures. A turn that keeps all classes leaves the margins as
they are, and one that swaps two classes reverses theirs.
"""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from math import sqrt
from typing import Final

import numpy as np

from bitfleet.protocol.classifier.flips import Cell, Turn
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES, Float64, layout_ridge

LEAST_PICTURES: Final = 8
"""What a class needs to be tested. Until then it has no flips, and the other classes keep theirs."""
MOST_PICTURES: Final = 5000
"""Beyond this, copies hardly pay: on CIFAR-10, the mirror gains 1.5 points at this size, and 0.6 at twice as many."""
GROWTH: Final = 2
"""A decision is made again when the pictures of a class have grown or shrunk by this factor."""
LEAST_SIGMAS: Final = 4.0
"""How clearly the scores of plain pictures must follow their labels."""
KEPT: Final = 0.75
STILL_KEPT: Final = 0.65
"""The share of the mean margin that a turn must keep to be allowed, and to stay allowed. Mirrored digits keep 0.6."""
PAIR_KEPT: Final = 0.25
PAIR_SIGMAS: Final = 3.0
"""A turn is refused if two classes keep less than this share of their margin, and the loss is that clear."""


@dataclass(frozen=True, slots=True)
class Decision:
    """The turns of a question, and its pictures by class at that time. `turns` is None if the probe showed nothing."""

    turns: Turn | None
    pictures: Mapping[int, int]
    unhelpful: Turn = Turn.NONE
    """The flips that keep the classes, but have lost on validation pictures."""

    def applies_to(self, pictures: Mapping[int, int]) -> bool:
        """Any new class may be the mirror image of an old one."""
        return all(label in self.pictures and (self.pictures[label] or not count) for label, count in pictures.items())

    def is_outdated(self, pictures: Mapping[int, int]) -> bool:
        if pictures.keys() != self.pictures.keys():
            return True
        changes = (sorted((count, self.pictures[label])) for label, count in pictures.items())
        return any(more and more >= GROWTH * fewer for fewer, more in changes)


def are_enough(counts: Collection[int]) -> bool:
    """Whether classes with these numbers of pictures allow a decision."""
    return len(counts) >= LEAST_CLASSES and min(counts) >= LEAST_PICTURES


def allowed(cells: Sequence[Cell], roots: int, before: Turn = Turn.NONE) -> Turn | None:
    """Judge the total probe of a question. None if not even its plain pictures can be told apart."""
    labels_R = np.array([cell.label for cell in cells])
    hot_RK = (labels_R[:, None] == np.unique(labels_R)).astype(np.float64)
    if hot_RK.shape[1] < LEAST_CLASSES or hot_RK.sum(axis=0).min() < 2:
        return None
    pictures_RK = hot_RK * [[cell.pictures] for cell in cells]
    plain_RK, *others = _held_out_scores(cells, hot_RK, roots)
    plain_P, error_P = _margins(plain_RK, pictures_RK)
    if plain_P.mean() <= LEAST_SIGMAS * error_P.mean() / sqrt(hot_RK.shape[1] - 1):
        return None
    found = Turn.NONE
    for turn, turned_RK in zip(Turn.ALL, others, strict=True):
        lost_P, error_P = _margins(plain_RK - turned_RK, pictures_RK)
        is_confused_P = lost_P > np.maximum((1 - PAIR_KEPT) * plain_P, PAIR_SIGMAS * error_P)
        kept = 1 - lost_P.mean() / plain_P.mean()
        if kept >= (STILL_KEPT if turn in before else KEPT) and not is_confused_P.any():
            found |= turn
    return found if found == Turn.ALL else found & Turn.BOTH  # the diagonal and either of the others make the third


def helpful(cells: Sequence[Cell], keeping: Turn) -> Turn:
    """Return the most of the flips `keeping` that do not raise the validation error. Without evidence, that is all.

    A traffic sign keeps its class upside down, but never appears so, and such copies blur what tells signs apart.
    """
    choices = (flips for flips in (Turn.ALL, Turn.BOTH, Turn.HORIZONTAL, Turn.VERTICAL) if flips in keeping)
    return next((flips for flips in choices if sum(cell.gains.get(flips, 0.0) for cell in cells) >= 0), Turn.NONE)


def _held_out_scores(cells: Sequence[Cell], hot_RK: Float64, roots: int) -> Float64:
    """Return float64[V, R, K]. There are few cells, so the ridge regression is solved in its dual form."""
    x_VRI = np.stack([cell.sums_VI / cell.pictures for cell in cells], axis=1)
    x_VRI /= np.sqrt(layout_ridge(x_VRI[0].var(axis=0), roots))
    folds_R = np.array([cell.fold for cell in cells])
    scores_VRK = np.zeros((len(x_VRI), *hot_RK.shape))
    for fold in np.unique(folds_R):
        is_seen_R = folds_R != fold
        mean_I = x_VRI[0, is_seen_R].mean(axis=0)
        z_MI = x_VRI[0, is_seen_R] - mean_I
        w_IK = z_MI.T @ np.linalg.solve(z_MI @ z_MI.T + np.eye(len(z_MI)), hot_RK[is_seen_R])
        scores_VRK[:, ~is_seen_R] = (x_VRI[:, ~is_seen_R] - mean_I) @ w_IK
    return scores_VRK


def _margins(scores_RK: Float64, pictures_RK: Float64) -> tuple[Float64, Float64]:
    """Return the margin of each pair of classes, and its standard error, from how the folds of all classes differ."""
    pictures_K = pictures_RK.sum(axis=0)
    means_KK = (pictures_RK / pictures_K).T @ scores_RK
    rest_RK = scores_RK - means_KK[pictures_RK.argmax(axis=1)]
    covariance_KK = (rest_RK.T * pictures_RK.sum(axis=1)) @ rest_RK / (len(rest_RK) - len(pictures_K))
    a, b = np.triu_indices(len(pictures_K), 1)

    def contrast(values_KK: Float64) -> Float64:
        return values_KK[a, a] - values_KK[a, b] + values_KK[b, b] - values_KK[b, a]

    return contrast(means_KK), np.sqrt(contrast(covariance_KK).clip(0) * (1 / pictures_K[a] + 1 / pictures_K[b]))
