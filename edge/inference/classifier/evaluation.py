"""Evaluate the fleet's classifiers on the features of a device's validation pictures."""

from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import Arrays
from bitfleet.datasets.dataset import Labels, Numbers
from bitfleet.edge.inference.classifier.feature_cache import Features, few_rows_of
from bitfleet.edge.inference.classifier.feature_model import FeatureModel, Scale
from bitfleet.edge.inference.classifier.fold_sums import fold_sums, total_sums
from bitfleet.edge.inference.classifier.held_out_unknown import with_unknown
from bitfleet.edge.inference.classifier.own_classifier import OwnLearner
from bitfleet.edge.inference.classifier.stages import Comparison, questions_of
from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.class_names import positions
from bitfleet.protocol.classifier.estimates import without_own
from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS
from bitfleet.protocol.classifier.held_out import Grouping, HeldOut, Score, class_bits, encode_grouping, encode_score
from bitfleet.protocol.classifier.linear import REPORTED_UNKNOWN, UNKNOWN_ANSWER, LinearClassifier, count_results
from bitfleet.protocol.model.feature_layers import roots_of
from bitfleet.protocol.model.precision import Float32, UInt8


class _Block(NamedTuple):
    """Pictures of one question with its classifiers. Either all or none of them `are_unknown` to validation."""

    held_out: HeldOut
    values_BI: UInt8 | Float32
    labels_B: Labels
    folds_B: Numbers
    are_unknown: bool

    def score(self, scale: Scale) -> Score:
        x_BI = scale.real(self.values_BI)
        return Score.of(self.held_out, x_BI, self.labels_B, self.folds_B, are_unknown=self.are_unknown)


def judged(features: Features, held_out: HeldOut, folds: int) -> Features:
    """Select the pictures that the classifiers can be evaluated on.

    Their class must be in another fold too. And they must be in the first `folds` folds, since the backbone may have
    been trained on the others.
    """
    is_judged_N = held_out.can_judge(features.labels_N, features.folds_N) & (features.folds_N < folds)
    return features.take(np.flatnonzero(is_judged_N))


def _by_question(features: Features, held_out: HeldOut, folds: int, names: Sequence[str]) -> Iterator[_Block]:
    """Yield the `judged` pictures in blocks, each with the classifiers for the classes of its question."""
    some = judged(features, held_out, folds)
    for labels in questions_of(held_out, names):
        classifiers = held_out.only(labels)
        for are_unknown in (False, True):
            part = some.take(np.flatnonzero(np.isin(some.labels_N, labels) & (some.is_unknown_N == are_unknown)))
            yield from (_Block(classifiers, *block, are_unknown) for block in part.blocks())


def _held_out_answers(
    blocks: Iterator[_Block], scale: Scale, rule: confidence.Rule | None = None
) -> Iterator[tuple[Labels, Labels]]:
    """Yield the answers and the labels of each block."""
    for held_out, values_BI, labels_B, folds_B, are_unknown in blocks:
        classifier = LinearClassifier(positions(len(held_out.labels_K)), rule)
        answers_B, best_B, _ = classifier.decide(held_out.logits(scale.real(values_BI), folds_B), values_BI)
        is_unknown_B = (answers_B == UNKNOWN_ANSWER) | are_unknown
        yield np.where(is_unknown_B, REPORTED_UNKNOWN, held_out.labels_K[best_B]), labels_B


def answers_of(
    features: Features,
    scale: Scale,
    held_out: HeldOut,
    folds: int = FOLDS,
    names: Sequence[str] = (),
    rule: confidence.Rule | None = None,
) -> npt.NDArray[np.int64]:
    """Return the confusion counts int64[M, 3] of the `judged` pictures. `names` are the fleet's classes."""
    counts = Counter[tuple[int, int]]()
    for answers_B, labels_B in _held_out_answers(_by_question(features, held_out, folds, names), scale, rule):
        counts.update(zip(labels_B.tolist(), answers_B.tolist(), strict=True))
    return np.array([(*kind, count) for kind, count in sorted(counts.items())], np.int64).reshape(-1, 3)


def score_of(
    features: Features, scale: Scale, held_out: HeldOut, folds: int = FOLDS, names: Sequence[str] = ()
) -> Score:
    """Score the classifiers on the `judged` pictures."""
    return sum((block.score(scale) for block in _by_question(features, held_out, folds, names)), Score())


def _unseen(
    features: Features, model: FeatureModel, held_out: HeldOut, fleet_pictures: int, own: OwnLearner | None = None
) -> HeldOut:
    """Make the classifiers forget the pictures that they are evaluated on."""
    if not (fleet_pictures and features.groups):
        return held_out
    of_fold = partial(fold_sums, features)
    share = min(1.0, len(features) / fleet_pictures)
    step = float(model.scale.step)
    roots = roots_of(model.network)
    sums = own.sums if own else total_sums(features)
    return without_own(held_out, sums, of_fold, share, step, roots, rows=few_rows_of(features))


def choose_classifier(own: OwnLearner, unseen: HeldOut | None = None, names: Sequence[str] = ()) -> HeldOut:
    """Let a device keep the common classifier if that wins its validation. Return the winner's held-out classifiers."""
    features = own.features
    assert features is not None

    def count_correct(held_out: HeldOut) -> int:
        blocks = _held_out_answers(_by_question(features, held_out, own.model.folds, names), own.model.scale)
        return sum(count_results(*block).correct for block in blocks)

    common = unseen or _unseen(features, own.model, own.held_out, own.fleet_pictures, own)
    adapted = own.cross_validated(common)
    own.keeps_common = adapted is not common and count_correct(adapted) < count_correct(common)
    return common if own.keeps_common else adapted


def _stages(request: dict[str, Any], model: FeatureModel, features: Features, held_out: HeldOut) -> Arrays:
    known = features.take(np.flatnonzero(np.isin(features.labels_N, held_out.labels_K)))
    if model.precision.is_float or not (len(known) and request.get("fleet_pictures")):
        return {}
    folder = Path(request["result"]).parent
    fleet_pictures = request["fleet_pictures"] - (len(features) - len(known))
    lacks_energy = request.get("lacks_energy", False)
    return Comparison(known, model, held_out, request["fleet"], fleet_pictures, folder, lacks_energy).counts()


def _grouping_of(features: Features, questions: Sequence[Sequence[int]]) -> Grouping:
    asked = [label for labels in questions for label in labels]
    counted = features.take(np.flatnonzero(np.isin(features.labels_N, asked)))
    classes = class_bits(counted.labels_N.tolist())
    if counted.groups is None or not counted.groups.held_back:
        return Grouping("", 0, classes)
    return Grouping(counted.groups.held_back, counted.groups.count(), classes)


def evaluate(
    request: dict[str, Any], model: FeatureModel, features: Features, held_out: HeldOut, own: OwnLearner | None = None
) -> dict[str, npt.NDArray[Any]]:
    """Return the results of a `FeaturesRequest` that has classifiers to evaluate.

    Scores compare versions, so they are those of the fleet's classifier. The answers are those of the device's `own`.
    """
    unseen = _unseen(features, model, held_out, request.get("fleet_pictures", 0), own)
    folds = request.get("folds") or model.folds
    features = with_unknown(features, model, folds)
    score = encode_score(score_of(features, model.scale, unseen, folds, request["fleet"]))
    if request.get("folds"):
        score += encode_grouping(_grouping_of(judged(features, unseen, folds), questions_of(unseen, request["fleet"])))
    encoded = np.frombuffer(score, np.uint8)
    validation = score_of(features, model.scale, unseen, HELD_OUT_FOLDS, request["fleet"])
    accuracy = np.array(validation.right / max(1, validation.pictures))
    if request["backbone"]:
        if not model.is_trained:  # the rung may be fine-tuned before the device runs it
            _stages(request, model, features, unseen)
        return {"payload": encoded, "accuracy": accuracy}
    running = choose_classifier(own, unseen, request["fleet"]) if own else unseen
    rule = confidence.parse_unknown_rule(model.facts | (own.rule_for_labelled if own else {}))
    answers = answers_of(features, model.scale, running, model.folds, request["fleet"], rule)
    tensors: Arrays = {"answers": answers, "score": encoded, "accuracy": accuracy}
    return tensors | _stages(request, model, features, running)
