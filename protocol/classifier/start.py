"""The classifier of a start model, as an input of the fleet's. A file has no feature sums, so the two are averaged.

With the start's weights S, and F from the fleet's sums, a class with n pictures in the start and m in the fleet gets

    S + m/(m + n) · (F − S − D)

If the two have different classes, their scores have different levels. D removes that: it is the weighted mean of F − S
over the classes of both. So a class that only the start has keeps its weights, and a new one gets F − D.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from bitfleet.protocol.classifier import confidence, regions
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums, Int64
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.ridge import Float64, Solved

ENOUGH: Final = 0.9
ENOUGH_OF_EACH: Final = 0.5
"""The fleet no longer needs the start once it has these shares of its pictures: in all, and of each class."""


@dataclass(frozen=True)
class StartClassifier:
    """Weights like those of `ridge.solve`, and the pictures behind them, by label. `facts` have its confidence."""

    rows: Mapping[int, Float64]
    pictures: Mapping[int, int]
    facts: Mapping[str, str]

    def is_replaced_by(self, sums: FeatureSums) -> bool:
        has_each = all(sums.of_label(label) >= ENOUGH_OF_EACH * count for label, count in self.pictures.items())
        return has_each and sum(map(sums.of_label, self.pictures)) >= ENOUGH * sum(self.pictures.values())

    def alone(self) -> Solved:
        labels_K = np.array(sorted(self.rows), np.int64)
        return _as_solved(labels_K, self._layers(labels_K))

    def averaged_with(self, fleet: Solved, sums: FeatureSums) -> Solved:
        labels_K = np.union1d(list(self.rows), fleet.labels_K)
        old_K = np.array([self.pictures.get(label, 0) for label in labels_K.tolist()])
        new_K = np.array([sums.of_label(label) for label in labels_K.tolist()])
        share_K = new_K / (old_K + new_K)
        start_SKJ = self._layers(labels_K)
        change_SKJ = -start_SKJ
        change_SKJ[:, new_K > 0] += np.concatenate([fleet.layer_KJ[None], fleet.held_out.layers_FKJ])
        if (of_both_K := share_K * (old_K > 0)).any():
            level_SJ = np.average(change_SKJ, axis=1, weights=of_both_K)
        else:
            level_SJ = change_SKJ[:, new_K > 0].mean(axis=1) + change_SKJ[:, old_K > 0].mean(axis=1)
        layers_SKJ = start_SKJ + share_K[:, None] * (change_SKJ - level_SJ[:, None])
        return _as_solved(labels_K, layers_SKJ)

    def facts_with(self, sums: FeatureSums) -> dict[str, str]:
        """Return the metadata in which the pictures of both are known."""
        as_regions = {regions.REGIONS_KEY: regions.encode_regions(confidence.regions_in(self.facts))}
        return {**self.facts, **confidence.regions_for_sums(as_regions, sums)}

    def _layers(self, labels_K: Int64) -> Float64:
        """Stack the whole classifier and its held-out ones. It has seen no fold, so they differ only in scale."""
        none_J = np.zeros_like(next(iter(self.rows.values())))
        layer_KJ = np.array([self.rows.get(label, none_J) for label in labels_K.tolist()], np.float64)
        return np.stack([layer_KJ, *[layer_KJ * (FOLDS - 1) / FOLDS] * FOLDS])


def _as_solved(labels_K: Int64, layers_SKJ: Float64) -> Solved:
    return Solved(labels_K, layers_SKJ[0], HeldOut(labels_K, layers_SKJ[1:].astype(np.float32)))
