"""Learns a linear classifier from a device's labels, and cross-validates it. The agent and the camera both use it.

A device has up to three classifiers:

    alone      solved from its own labels, as a fleet of this one device would (`protocol.classifier.ridge`)
    common     the fleet's, as it is
    adapted    the fleet's, corrected with its own labels (`protocol.classifier.site`)

To validate one, each fold gets a classifier that has not learned from its pictures (`protocol.classifier.held_out`).
"""

from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial, reduce
from operator import sub
from typing import Final

import numpy as np
import numpy.typing as npt

from bitfleet.datasets.dataset import Labels
from bitfleet.edge.inference.classifier.feature_cache import Features, few_rows_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.sums import fold_sums, total_sums
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.protocol.classifier import confidence, ridge, site
from bitfleet.protocol.classifier.class_names import labels_by_question
from bitfleet.protocol.classifier.estimates import without_own
from bitfleet.protocol.classifier.feature_sums import FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.ridge import Float64, Rows
from bitfleet.protocol.classifier.site import Adapter, Own, Source
from bitfleet.protocol.model.precision import Float32, UInt8

MOST_ROWS: Final = 300
"""With more pictures and flipped copies, two folds are adapted together, which halves the time."""
MOST_PLAIN_ROWS: Final = 1000
"""A model without sums learns from a sample. This many take a few seconds on a small board."""
NEVER: Final = -1e9
"""The score of a class that the device has not seen."""

Mask = npt.NDArray[np.bool_]


@dataclass(frozen=True)
class SiteLearner:
    """The labelled pictures of one device. `names` are the fleet's classes, if these belong to several questions.

    A validation that is `halved` learns from half of the other folds' pictures, to show what the other half has added.
    """

    model: FeatureModel
    features: Features
    names: Sequence[str] = ()

    @cached_property
    def own(self) -> Own:
        """What it learns from: rows if they are few, which take less time and memory, and otherwise their sums."""
        if not self.model.has_sums:
            return self.plain_rows()
        return few_rows_of(self.features) or total_sums(self.features)

    def sums(self) -> FeatureSums:
        return self.own if isinstance(self.own, FeatureSums) else total_sums(self.features)

    def plain_rows(self) -> Rows:
        """Return a sample of the pictures, without their flipped copies."""
        some = self.features.sample(MOST_PLAIN_ROWS)
        x_NI = self.model.in_unit(some.records["values"][some.rows_N])
        return Rows(np.column_stack([x_NI, np.ones(len(x_NI))]), some.labels_N, some.folds_N)

    def solve_alone(self) -> Float64:
        """Return a row for each class that has pictures. Raises ValueError for one class, or if all features are 0."""
        return self._solved(self.own)

    def validate_alone(self, labels_K: Labels, *, halved: bool = False) -> HeldOut:
        """`labels_K` includes all classes of the pictures. One that is in a single fold is never right."""
        layers_FKJ = np.zeros((FOLDS, len(labels_K), self.features.inputs + 1), np.float32)
        layers_FKJ[..., -1] = NEVER
        for fold in self._folds:
            others = self._without([fold], halved=halved)
            is_seen_K = np.isin(labels_K, others.labels)
            layers_FKJ[fold, is_seen_K] = 0
            with suppress(ValueError):  # there is only one class, or all features are 0
                layers_FKJ[fold, is_seen_K] = self._solved(others)
        return HeldOut(labels_K, layers_FKJ)

    def validate_common(self, fleet: HeldOut, fleet_pictures: int) -> HeldOut:
        """Make the fleet's held-out classifiers forget the pictures that they are evaluated on.

        `fleet_pictures` is how many they were solved from, or 0 if that is not known.
        """
        if not (fleet_pictures and self.features.groups):
            return fleet
        share = min(1.0, len(self.features) / fleet_pictures)
        of_fold = partial(fold_sums, self.features)
        return without_own(fleet, self.own, of_fold, share, float(self.model.scale.step), self.model.roots)

    def validate_adapted(self, adapter: Adapter, common: HeldOut, *, halved: bool = False) -> HeldOut:
        """Adapt the result of `validate_common`, without any guess for unlabelled pictures."""
        is_large = isinstance(self.own, FeatureSums) or len(self.own.x_RJ) > MOST_ROWS
        together = 2 if is_large else 1
        groups = [self._folds[start : start + together] for start in range(0, len(self._folds), together)]
        parts = ((folds, self._without(folds, halved=halved)) for folds in groups)
        return adapter.held_out(common.only(adapter.fleet.labels_K.tolist()), parts)

    def prefers_common(self, common: HeldOut, adapted: HeldOut) -> bool:
        """Whether the common classifier wins the validation."""
        return self._count_correct(adapted) < self._count_correct(common)

    def is_judged(self, held_out: HeldOut, folds: int = 0) -> Mask:
        """Mark the pictures that the classifiers can be evaluated on.

        Their class must be in another fold too. And they must be in the first `folds` folds, by default the model's,
        since the backbone may have been trained on the others.
        """
        folds_N = self.features.folds_N
        return held_out.can_judge(self.features.labels_N, folds_N) & (folds_N < (folds or self.model.folds))

    def is_correct(self, held_out: HeldOut) -> Mask:
        """Mark the pictures whose class is the most likely one of their question."""
        labels_N = self.features.labels_N
        is_correct_N = np.zeros(len(labels_N), bool)
        for labels in self.questions(held_out):
            numbers_M = np.flatnonzero(np.isin(labels_N, labels))
            if len(numbers_M):
                answer = held_out.only(labels).answers
                blocks = self.features.take(numbers_M).blocks()
                answers = [answer(self.model.scale.real(values_BI), folds_B) for values_BI, _, folds_B in blocks]
                is_correct_N[numbers_M] = np.concatenate(answers) == labels_N[numbers_M]
        return is_correct_N

    def is_asked(self, held_out: HeldOut) -> Mask:
        """Mark the pictures that belong to one of the `questions`."""
        return np.isin(self.features.labels_N, [label for labels in self.questions(held_out) for label in labels])

    def questions(self, held_out: HeldOut) -> list[list[int]]:
        """Return the classifiers' labels for each question. One with a single class is left out: it is always right."""
        questions = labels_by_question(self.names)
        if len(questions) <= 1:
            return [held_out.labels_K.tolist()]
        known = (np.intersect1d(labels, held_out.labels_K).tolist() for labels in questions)
        return [labels for labels in known if len(labels) > 1]

    def _count_correct(self, held_out: HeldOut) -> int:
        return int((self.is_correct(held_out) & self.is_judged(held_out)).sum())

    @cached_property
    def _folds(self) -> list[int]:
        """The folds that have pictures, and can be used for evaluation."""
        return [fold for fold in np.unique(self.features.folds_N).tolist() if fold < self.model.folds]

    def _without(self, folds: list[int], *, halved: bool) -> Own:
        if halved:
            return replace(self, features=self._half_without(folds)).own
        if isinstance(self.own, FeatureSums):
            return reduce(sub, (fold_sums(self.features, fold) for fold in folds), self.own)
        return self.own.take(~np.isin(self.own.folds_R, folds))

    def _half_without(self, folds: list[int]) -> Features:
        """Take the next folds in turn, so that the half lacks whole days, and not just near-copies."""
        folds_N = self.features.folds_N
        others_M = np.flatnonzero(~np.isin(folds_N, folds))
        by_fold_M = others_M[np.argsort((folds_N[others_M] - folds[0]) % FOLDS, kind="stable")]
        return self.features.take(by_fold_M[: (len(others_M) + 1) // 2])

    def _solved(self, own: Own) -> Float64:
        step = float(self.model.scale.step)
        if isinstance(own, Rows):
            return own.classifier(step, self.model.roots)
        return ridge.solve(own, step, self.model.roots).layer_KJ


@dataclass
class Personalizer:
    """Makes the classifier that the agent stores beside a model file, with guesses and a wider rule for `unknown`.

    `learner` is None on a device without labels. `fleet_pictures` is as in `FeaturesRequest`. With `keeps_common`,
    only the rule for `unknown` is adapted.
    """

    model: FeatureModel
    held_out: HeldOut
    learner: SiteLearner | None
    fleet_pictures: int = 0
    keeps_common: bool = False

    @property
    def wants_unlabelled(self) -> bool:
        return self.learner is None or len(self.learner.features) <= site.MOST_LABELS

    def choose(self, common: HeldOut | None = None) -> HeldOut:
        """Keep the common classifier if it wins the validation. Return the winner's held-out classifiers."""
        assert self.learner is not None
        common = common or self.learner.validate_common(self.held_out, self.fleet_pictures)
        if self._correcting is None:
            return common
        adapted = self.learner.validate_adapted(self._adapter, common)
        self.keeps_common = self.learner.prefers_common(common, adapted)
        return common if self.keeps_common else adapted

    def classifier(self, unlabelled_UI: UInt8 | Float32 | None = None) -> PersonalClassifier:
        """It replaces no output if the common file's classifier is the device's."""
        adapter = self._adapter
        layer_KJ = adapter.fleet.whole()
        if self._correcting and not self.keeps_common:
            layer_KJ = adapter.adapted(self._correcting.own)
        rule = self.rule_for_labelled
        source = Source.LABELS
        if unlabelled_UI is not None and len(unlabelled_UI) >= site.LEAST_UNLABELLED:
            x_UI = self.model.in_unit(unlabelled_UI)
            change_KJ = None if self.keeps_common else adapter.guessed_change(self._rows(), x_UI)
            if change_KJ is not None:
                layer_KJ = layer_KJ + change_KJ
                source = Source.GUESSES
            if wider := self._rule_for_unlabelled(rule, unlabelled_UI):
                rule = wider
                source = Source.GUESSES
        labels_K, stored_KJ = site.changed_outputs(adapter.fleet, layer_KJ, self.model.facts)
        facts = {**rule, site.DEVICE_LEARNED_FROM: source.value}
        return PersonalClassifier(self.model.features, labels_K, stored_KJ, facts, keeps_common=self.keeps_common)

    @cached_property
    def rule_for_labelled(self) -> dict[str, str]:
        """Return the metadata that keeps the site's usual pictures from being called unknown."""
        if self._correcting is None or self.model.precision.is_float:
            return {}
        return confidence.regions_for_sums(self.model.facts, self._correcting.sums())

    def _rule_for_unlabelled(self, rule: dict[str, str], unlabelled_UI: UInt8 | Float32) -> dict[str, str]:
        if self.model.precision.is_float:
            return {}
        return confidence.regions_for_site(self.model.facts | rule, unlabelled_UI.astype(np.uint8))

    @property
    def _correcting(self) -> SiteLearner | None:
        """The learner, unless its labels are all that the fleet has."""
        if self.learner and site.has_other_sites(len(self.learner.features), self.fleet_pictures):
            return self.learner
        return None

    @cached_property
    def _adapter(self) -> Adapter:
        return Adapter.for_file(self.model.facts, self.held_out)

    def _rows(self) -> Rows:
        if self.learner is None:
            return Rows(np.empty((0, self.held_out.layers_FKJ.shape[2])), np.arange(0), np.arange(0))
        return self.learner.own if isinstance(self.learner.own, Rows) else self.learner.plain_rows()
