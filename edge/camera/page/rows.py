"""Arranges the waiting pictures in rows, so that one click labels many of them."""

from collections import defaultdict
from math import ceil
from typing import Final, NamedTuple

import numpy as np

from bitfleet.datasets.groups import VISIT_PICTURES
from bitfleet.edge.camera.learning import Learner
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.similarity import appearance, groups
from bitfleet.edge.camera.smoothing import SURE
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.model.precision import Float32

AT_ONCE: Final = 200
PER_ROW: Final = 10
MIN_ROWS: Final = 12
"""With fewer rows, rare classes share one with others."""
FIRST_PER_ROW: Final = 3
"""Before there are labels, few pictures make fewer rows than that, with about this many each."""
SINGLES: Final = 5


class Row(NamedTuple):
    """Similar pictures. `suggestion` is the class that the classifier is sure of, if any."""

    pictures: list[Picture]
    suggestion: str = ""
    is_uncertain: bool = False


def rows_of(learner: Learner, question: str = "") -> list[Row]:
    """Return rows for up to `AT_ONCE` of a question's waiting pictures.

    At first, these are the newest pictures, and the largest row comes first. Once there are labels, they are the least
    certain pictures, starting with a few single ones from different visits. Groups that the classifier is sure of come
    last, in one row per class.
    """
    classifier = learner.of(question).classifier
    pictures, x_NI = learner.features.of(learner.library.waiting(question))
    if not pictures:
        return []
    looks_NI = appearance(x_NI, learner.features.roots)
    if classifier is None or classifier.layer_KJ is None:
        newest_M = np.arange(len(pictures))[-AT_ONCE:]
        least = min(MIN_ROWS, max(2, ceil(len(newest_M) / FIRST_PER_ROW)))
        return [Row([pictures[at] for at in rows_M]) for rows_M in _grouped(looks_NI, newest_M, least)]
    p_NK = np.concatenate([classifier.classify_features(part)[:, :-1] for part in _blocks(x_NI)])
    certainty_N = np.diff(np.sort(p_NK, axis=1)[:, -2:])[:, 0]  # 0 for unknown pictures
    order_M = np.argsort(certainty_N, kind="stable")[:AT_ONCE]
    unsure_M = order_M[p_NK[order_M].max(axis=1) < SURE]
    visits_M = [pictures[at].number // VISIT_PICTURES if pictures[at].number else -at for at in unsure_M]
    singles_M = unsure_M[np.sort(np.unique(visits_M, return_index=True)[1])][:SINGLES]
    rows = [Row([pictures[at]], is_uncertain=True) for at in singles_M]
    sure = defaultdict[str, list[Picture]](list)
    for rows_M in sorted(
        _grouped(looks_NI, np.setdiff1d(order_M, singles_M)), key=lambda each: certainty_N[each].mean()
    ):
        best = p_NK[rows_M].mean(axis=0).argmax()
        group = [pictures[at] for at in rows_M]
        if p_NK[rows_M, best].min() >= SURE:
            sure[classifier.classes[best]] += group
        else:
            rows.append(Row(group, is_uncertain=True))
    return rows + [Row(group, name) for name, group in sure.items()]


def _blocks(x_NI: Float32) -> list[Float32]:
    return np.split(x_NI, range(AT_ONCE, len(x_NI), AT_ONCE))


def _grouped(x_NI: Float32, rows_M: Int64, least: int = MIN_ROWS) -> list[Int64]:
    count = max(least, len(rows_M) // PER_ROW)
    return [rows_M[group] for group in groups(x_NI[rows_M], count)] if len(rows_M) else []
