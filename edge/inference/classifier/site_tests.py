"""Classifies a device's test pictures (BF-340). Their features have a cache of their own, which nothing learns from."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.datasets.dataset import Labels
from bitfleet.datasets.site_pictures import by_hash
from bitfleet.datasets.source import StoredFiles
from bitfleet.datasets.test_split import find_copies, open_tests
from bitfleet.edge.inference.classifier.evaluation import region_of
from bitfleet.edge.inference.classifier.feature_cache import cache_below, fill
from bitfleet.edge.inference.classifier.feature_model import FeatureModel
from bitfleet.edge.inference.classifier.learner import SiteLearner
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.protocol.classifier.confidence import Regions
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.linear import REPORTED_UNKNOWN, UNKNOWN_ANSWER, LinearClassifier, select_labelled
from bitfleet.protocol.classifier.site import for_stored_features
from bitfleet.protocol.wire.testing import MOST_SCORED, MOST_TESTED, Answers, CommonTest, FileTest

FOLDER: Final = "tests"
"""The cache, in the work folder."""


class _Sample(NamedTuple):
    """The features and labels of the pictures that count. `left_out` has the numbers of the others."""

    stored_NI: npt.NDArray[Any]
    labels_N: Labels
    left_out: FileTest


@dataclass(frozen=True)
class SiteTests:
    """The test pictures of the source `data`, if they still have this `state`. `folder` is the work folder."""

    data: Path
    state: str
    model: FeatureModel
    folder: Path
    progress: Callable[[float], None]

    def run_file(self, personal: PersonalClassifier | None) -> FileTest:
        """Test the model as the device runs it."""
        classifier = self.model.classifier()
        if personal is not None:
            classifier = classifier.with_outputs(personal.labels_K, personal.layer_KJ, personal.facts)
        stored_NI, labels_N, left_out = self._sample(classifier.names, MOST_TESTED)
        if not len(labels_N):
            return left_out
        answers_N = classifier.decide(classifier.logits(stored_NI), stored_NI, labels_N).answers_N
        answers_N[answers_N == UNKNOWN_ANSWER] = REPORTED_UNKNOWN
        counts = Counter(zip(labels_N.tolist(), answers_N.tolist(), strict=True))
        answers = tuple(Answers(*pair, count) for pair, count in sorted(counts.items()))
        return replace(left_out, pictures=len(labels_N), right=int((answers_N == labels_N).sum()), answers=answers)

    def run_common(self, learner: SiteLearner, held_out: HeldOut, *, lacks_energy: bool) -> tuple[CommonTest, ...]:
        """Test the fleet's classifier, if there are pictures for it.

        A candidate's file has no rule for `unknown` yet, so all versions get one from the device's own pictures.
        """
        if not self.state or self.model.precision.is_float:
            return ()
        names = tuple(name if label in held_out.labels_K else "" for label, name in enumerate(learner.names))
        sample = self._sample(names, MOST_SCORED, lacks_energy=lacks_energy)
        if not len(sample.labels_N) or (lacks_energy and sample.left_out.unreadable):
            return ()
        layer_OJ = np.zeros((len(names), held_out.layers_FKJ.shape[2]))
        layer_OJ[held_out.labels_K] = for_stored_features(held_out.whole(), self.model.facts)
        region = region_of(learner.features, self.model)
        classifier = LinearClassifier(names, Regions((region,)) if region else None, layer_OJ)
        right = classifier.test(sample.stored_NI, sample.labels_N).correct
        return (CommonTest(len(sample.labels_N), right, tuple(np.unique(sample.labels_N).tolist())),)

    def _sample(self, classes: tuple[str, ...], most: int, *, lacks_energy: bool = False) -> _Sample:
        """Without energy, the pictures that are not cached count as unreadable."""
        paths, names = open_tests(self.data, self.state)
        positions_K, labels_K = select_labelled(np.array(names, str), classes)
        labels = {paths[at]: label for at, label in zip(positions_K.tolist(), labels_K.tolist(), strict=True)}
        cached = StoredFiles(by_hash(labels)[:MOST_TESTED], fast=True)
        stamps = cached.stamps()
        cache = cache_below(self.folder, FOLDER, self.model)
        cache.forget_all_but(set(stamps))
        if not lacks_energy:
            fill(cache, self.model, cached, stamps[:most], self.progress)
        readable, records = cache.find(stamps[:most])
        files = [cached.paths[at] for at in readable]
        copies = find_copies(files, self.data)
        is_new_N = np.array([file not in copies for file in files], bool)
        left_out = FileTest(
            pictures=0,
            right=0,
            available=len(paths),
            other_classes=len(paths) - len(labels),
            copies=len(copies),
            unreadable=len(stamps[:most]) - len(readable),
        )
        labels_N = np.array([labels[file] for file in files], np.int64)
        return _Sample(records["values"][is_new_N], labels_N[is_new_N], left_out)
