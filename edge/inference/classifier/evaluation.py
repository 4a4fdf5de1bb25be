"""Evaluate the fleet's classifiers on the features of a device's validation pictures."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import Arrays
from bitfleet.datasets.dataset import Labels, Numbers
from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.edge.inference.classifier.feature_model import Scale
from bitfleet.edge.inference.classifier.held_out_unknown import with_unknown
from bitfleet.edge.inference.classifier.learner import SiteLearner
from bitfleet.edge.inference.classifier.own_classifier import Personalizer
from bitfleet.edge.inference.classifier.stages import Comparison
from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.class_names import positions
from bitfleet.protocol.classifier.feature_sums import HELD_OUT_FOLDS
from bitfleet.protocol.classifier.held_out import Grouping, HeldOut, Score, class_bits, encode_grouping, encode_score
from bitfleet.protocol.classifier.linear import REPORTED_UNKNOWN, UNKNOWN_ANSWER, LinearClassifier
from bitfleet.protocol.model.precision import Float32, UInt8


class _Block(NamedTuple):
    """Pictures of one question with its classifiers. Either all or none of them `are_unknown` to validation."""

    held_out: HeldOut
    values_BI: UInt8 | Float32
    labels_B: Labels
    folds_B: Numbers
    are_unknown: bool

    def answers(self, scale: Scale, rule: confidence.Rule | None) -> Labels:
        classifier = LinearClassifier(positions(len(self.held_out.labels_K)), rule)
        logits_BK = self.held_out.logits(scale.real(self.values_BI), self.folds_B)
        answers_B, best_B, _ = classifier.decide(logits_BK, self.values_BI)
        is_unknown_B = (answers_B == UNKNOWN_ANSWER) | self.are_unknown
        return np.where(is_unknown_B, REPORTED_UNKNOWN, self.held_out.labels_K[best_B])

    def score(self, scale: Scale) -> Score:
        x_BI = scale.real(self.values_BI)
        return Score.of(self.held_out, x_BI, self.labels_B, self.folds_B, are_unknown=self.are_unknown)


def judged(learner: SiteLearner, held_out: HeldOut, folds: int = 0) -> Features:
    """Select the pictures that `SiteLearner.is_judged` marks."""
    return learner.features.take(np.flatnonzero(learner.is_judged(held_out, folds)))


def _by_question(learner: SiteLearner, held_out: HeldOut, folds: int = 0) -> Iterator[_Block]:
    """Yield the `judged` pictures in blocks, each with the classifiers for the classes of its question."""
    some = judged(learner, held_out, folds)
    for labels in learner.questions(held_out):
        classifiers = held_out.only(labels)
        for are_unknown in (False, True):
            part = some.take(np.flatnonzero(np.isin(some.labels_N, labels) & (some.is_unknown_N == are_unknown)))
            yield from (_Block(classifiers, *block, are_unknown) for block in part.blocks())


def count_answers(
    learner: SiteLearner, held_out: HeldOut, rule: confidence.Rule | None = None
) -> npt.NDArray[np.int64]:
    """Return the confusion counts int64[M, 3] of the `judged` pictures."""
    counts = Counter[tuple[int, int]]()
    for block in _by_question(learner, held_out):
        counts.update(zip(block.labels_B.tolist(), block.answers(learner.model.scale, rule).tolist(), strict=True))
    return np.array([(*kind, count) for kind, count in sorted(counts.items())], np.int64).reshape(-1, 3)


def _score(learner: SiteLearner, held_out: HeldOut, folds: int) -> Score:
    return sum((block.score(learner.model.scale) for block in _by_question(learner, held_out, folds)), Score())


def _stages(request: dict[str, Any], learner: SiteLearner, held_out: HeldOut) -> Arrays:
    features = learner.features
    known = features.take(np.flatnonzero(np.isin(features.labels_N, held_out.labels_K)))
    if learner.model.precision.is_float or not (len(known) and request.get("fleet_pictures")):
        return {}
    folder = Path(request["result"]).parent
    fleet_pictures = request["fleet_pictures"] - (len(features) - len(known))
    lacks_energy = request.get("lacks_energy", False)
    return Comparison(replace(learner, features=known), held_out, fleet_pictures, folder, lacks_energy).counts()


def _grouping_of(learner: SiteLearner, held_out: HeldOut, folds: int) -> Grouping:
    counted = learner.features.take(np.flatnonzero(learner.is_judged(held_out, folds) & learner.is_asked(held_out)))
    classes = class_bits(counted.labels_N.tolist())
    if counted.groups is None or not counted.groups.held_back:
        return Grouping("", 0, classes)
    return Grouping(counted.groups.held_back, counted.groups.count(), classes)


def evaluate(request: dict[str, Any], learner: SiteLearner, held_out: HeldOut, own: Personalizer | None) -> Arrays:
    """Return the results of a `FeaturesRequest` that has classifiers to evaluate.

    Scores compare versions, so they are those of the fleet's classifier. The answers are those of the device's `own`.
    """
    model = learner.model
    common = learner.validate_common(held_out, request.get("fleet_pictures", 0))
    folds = request.get("folds") or model.folds
    learner = replace(learner, features=with_unknown(learner.features, model, folds))
    score = encode_score(_score(learner, common, folds))
    if request.get("folds"):
        score += encode_grouping(_grouping_of(learner, common, folds))
    encoded = np.frombuffer(score, np.uint8)
    validation = _score(learner, common, HELD_OUT_FOLDS)
    accuracy = np.array(validation.right / max(1, validation.pictures))
    if request["backbone"]:
        if not model.is_trained:  # the rung may be fine-tuned before the device runs it
            _stages(request, learner, common)
        return {"payload": encoded, "accuracy": accuracy}
    running = own.choose(common) if own else common
    rule = confidence.parse_unknown_rule(model.facts | (own.rule_for_labelled if own else {}))
    tensors: Arrays = {"answers": count_answers(learner, running, rule), "score": encoded, "accuracy": accuracy}
    return tensors | _stages(request, learner, running)
