"""Evaluates the fleet's classifiers on the features of a device's validation pictures."""

from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final, NamedTuple

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.arrays import Arrays, DamagedArrays, read_arrays, write_arrays
from bitfleet.datasets.dataset import Labels, Numbers
from bitfleet.edge.inference.classifier.feature_cache import NOISE_SUFFIX, Features
from bitfleet.edge.inference.classifier.feature_model import FeatureModel, Scale
from bitfleet.edge.inference.classifier.learner import Mask, Personalizer, SiteLearner
from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.class_names import positions
from bitfleet.protocol.classifier.confidence import spans_folds
from bitfleet.protocol.classifier.feature_sums import FOLDS, HELD_OUT_FOLDS, FeatureSums
from bitfleet.protocol.classifier.held_out import Grouping, HeldOut, Score, class_bits, encode_grouping, encode_score
from bitfleet.protocol.classifier.linear import REPORTED_UNKNOWN, UNKNOWN_ANSWER, LinearClassifier
from bitfleet.protocol.classifier.regions import Region, noise_pictures
from bitfleet.protocol.model.precision import Float32, UInt8
from bitfleet.protocol.wire.messages import Stage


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
    return _Comparison(replace(learner, features=known), held_out, fleet_pictures, folder, lacks_energy).counts()


def _grouping_of(learner: SiteLearner, held_out: HeldOut, folds: int) -> Grouping:
    counted = learner.features.take(np.flatnonzero(learner.is_judged(held_out, folds) & learner.is_asked(held_out)))
    classes = class_bits(counted.labels_N.tolist())
    if counted.groups is None or not counted.groups.held_back:
        return Grouping("", 0, classes)
    return Grouping(counted.groups.held_back, counted.groups.count(), classes)


def evaluate(
    request: dict[str, Any], learner: SiteLearner, held_out: HeldOut, own: Personalizer | None, twins_M: Numbers
) -> Arrays:
    """Return the results of a `FeaturesRequest` that has classifiers to evaluate.

    Scores compare versions, so they are those of the fleet's classifier. The answers are those of the device's `own`.
    Twins are no validation pictures, and do not count at all for a fine-tuned model.
    """
    model = learner.model
    common = learner.validate_common(held_out, request.get("fleet_pictures", 0))
    folds = request.get("folds") or model.folds
    learner = replace(learner, features=with_unknown(learner.features, model, folds))
    others_K = np.delete(np.arange(len(learner.features)), twins_M)
    without_twins = replace(learner, features=learner.features.take(others_K))
    scored = without_twins if model.is_trained else learner
    validation = _score(without_twins, common, HELD_OUT_FOLDS)
    score = encode_score(replace(_score(scored, common, folds), held_back=validation.held_back, merit=validation.merit))
    if request.get("folds"):
        score += encode_grouping(_grouping_of(scored, common, folds))
    encoded = np.frombuffer(score, np.uint8)
    accuracy = np.array(validation.right / max(1, validation.pictures))
    if request["backbone"]:
        if not model.is_trained:  # the rung may be fine-tuned before the device runs it
            _stages(request, learner, common)
        return {"payload": encoded, "accuracy": accuracy}
    running = own.choose(common) if own else common
    rule = confidence.parse_unknown_rule(model.facts | (own.rule_for_labelled if own else {}))
    tensors: Arrays = {"answers": count_answers(learner, running, rule), "score": encoded, "accuracy": accuracy}
    return tensors | _stages(request, learner, running)


# --- Unknown pictures ---
# Find the pictures that a model would call `unknown` if it had not learned from them.
#
# A file's rule is fitted to all labelled pictures, and so knows them. Here it is fitted again, without each fold.
# A device has only its own pictures for that, whereas the fleet's rule covers more.

MOST_RULE_PICTURES: Final = 1000
"""The rule is fitted to a sample. More pictures would hardly change it."""


def with_unknown(features: Features, model: FeatureModel, folds: int) -> Features:
    """Mark the unknown pictures among those of the first `folds` folds. A float model has no rule."""
    if model.precision.is_float:
        return features
    is_unknown_N = np.zeros(len(features), bool)
    for part in _held_back_together(features, folds):
        is_held_N = np.isin(features.folds_N, part)
        if region := region_of(features.take(np.flatnonzero(~is_held_N)), model):
            blocks = features.take(np.flatnonzero(is_held_N)).blocks()
            residuals = [region.residuals(codes_BI.astype(np.uint8)) for codes_BI, *_ in blocks]
            is_unknown_N[is_held_N] = np.concatenate(residuals) > region.limit
    return replace(features, unknown_rows_M=features.rows_N[is_unknown_N])


def _held_back_together(features: Features, folds: int) -> Iterator[list[int]]:
    """Each validation fold is held back alone, and the others in two halves, since every fit takes time."""
    present = [fold for fold in np.unique(features.folds_N).tolist() if fold < folds]
    yield from ([fold] for fold in present if fold < HELD_OUT_FOLDS)
    others = [fold for fold in present if fold >= HELD_OUT_FOLDS]
    yield from filter(None, (others[::2], others[1::2]))


def region_of(features: Features, model: FeatureModel) -> Region | None:
    """None if the pictures are too few for a rule, or in one fold, which cannot show how days or objects differ."""
    some = features.sample(MOST_RULE_PICTURES)
    classes = len(np.unique(some.labels_N))
    if len(some) - classes < confidence.LEAST_PICTURES or len(np.unique(some.folds_N)) < 2:
        return None
    codes_NI = some.records["values"][some.rows_N][:, : model.roots or None]
    sums = FeatureSums.of(codes_NI, some.labels_N, some.folds_N)
    noise_NI = _noise_codes(features, model)
    return confidence.region_for(sums, 0, noise_NI, model.network.spec, is_fine_tuned=model.is_trained)


def _noise_codes(features: Features, model: FeatureModel) -> UInt8:
    """They are kept beside the cache, because loading the model takes seconds on a small board."""
    assert features.file is not None, "they come from `features_of`"
    path = features.file.with_suffix(NOISE_SUFFIX)
    with suppress(OSError, DamagedArrays, KeyError):
        return read_arrays(path)[0]["codes"].astype(np.uint8)
    codes_NI = model.extractor.stored(noise_pictures(model.network.input_shape)).astype(np.uint8)
    with suppress(OSError):  # a full disk only costs time
        write_arrays(path, {"codes": codes_NI}, {}, lasting=False)
    return codes_NI


# --- Stages ---
# Compare a device's accuracy alone, with the fleet and fine-tuned, on the same validation pictures (BF-241).
#
# Fine-tuning replaces the pretrained backbone, so each picture's results on that are kept in a file for each rung.

MOST_CHANGE: Final = 0.25
"""Kept results expire when this share of the pictures has changed, or fine-tuning would be credited with new labels."""


class _Results(NamedTuple):
    """For each stage, which of the pictures `keys_N` it classifies correctly. Only those in `counts_N` count."""

    keys_N: npt.NDArray[np.uint64]
    counts_N: Mask
    correct: dict[str, Mask]
    backbone: bytes
    fleet_pictures: int


@dataclass(frozen=True)
class _Comparison:
    """A model and its held-out classifiers, on the pictures of their classes.

    Only the device's own classifier takes noticeable energy, so it is not solved if the device `lacks_energy`.
    """

    learner: SiteLearner
    held_out: HeldOut
    fleet_pictures: int
    folder: Path
    lacks_energy: bool = False

    @property
    def features(self) -> Features:
        return self.learner.features

    @property
    def model(self) -> FeatureModel:
        return self.learner.model

    def counts(self) -> Arrays:
        """Return the numbers of each `StageResult`, by stage."""
        if not self.model.is_trained:
            found = self._measure(Stage.ALONE, Stage.FLEET)
            return self._counted(found.correct, found.counts_N)
        before = self._before_training()
        if before is None:
            found = self._measure(Stage.OWN_CLASSIFIER, Stage.FINE_TUNED)
            return self._counted(found.correct, found.counts_N)
        tuned = {Stage.FINE_TUNED.value: self._correct(self.held_out)}
        counts_N = before.counts_N & self._counts_N
        earlier = self._counted(before.correct, counts_N if counts_N.any() else before.counts_N)
        return earlier | self._counted(tuned, counts_N)

    def _measure(self, own: Stage, shared: Stage) -> _Results:
        correct = {shared.value: self._correct(self.held_out)}
        if self.fleet_pictures != len(self.features):
            correct |= self._alone(own)
        elif shared is Stage.FLEET:
            correct = {Stage.ONLY_DEVICE.value: correct[shared]}
        found = _Results(self._keys_N, self._counts_N, correct, self._basis, self.fleet_pictures)
        with suppress(OSError):  # a full disk must not fail the evaluation
            _write_results(self._path(own), found)
        return found

    def _alone(self, own: Stage) -> dict[str, Mask]:
        """The labels of other devices do not change this result, so it is reused."""
        kept = _read_results(self._path(own))
        is_current = kept and kept.backbone == self._basis and np.array_equal(kept.keys_N, self._keys_N)
        if kept and is_current and own in kept.correct:
            return {own.value: kept.correct[own]}
        if self.lacks_energy:
            return {}
        is_learned_N = spans_folds(self.features.labels_N, self.features.folds_N)
        return {own.value: self._correct(self.learner.validate_alone(self.held_out.labels_K)) & is_learned_N}

    def _before_training(self) -> _Results | None:
        """Return the kept results in the order of the present pictures, unless they have expired."""
        kept = _read_results(self._path(Stage.ALONE))
        if kept is None or len(np.setxor1d(kept.keys_N, self._keys_N)) > MOST_CHANGE * len(kept.keys_N):
            return None
        rows = {key: row for row, key in enumerate(kept.keys_N.tolist())}
        rows_N = np.array([rows.get(key, -1) for key in self._keys_N.tolist()])
        correct = {stage: each[rows_N] for stage, each in kept.correct.items()}
        if abs(self.fleet_pictures - kept.fleet_pictures) > MOST_CHANGE * kept.fleet_pictures:
            correct.pop(Stage.FLEET, None)
        if Stage.ONLY_DEVICE in correct and self.fleet_pictures != len(self.features):
            correct[Stage.ALONE.value] = correct.pop(Stage.ONLY_DEVICE)
        if correct.keys() <= {Stage.FLEET}:
            return None
        return kept._replace(keys_N=self._keys_N, counts_N=kept.counts_N[rows_N] & (rows_N >= 0), correct=correct)

    def _correct(self, classifiers: HeldOut) -> Mask:
        return self.learner.is_correct(classifiers) & ~self.features.is_unknown_N

    def _counted(self, correct: dict[str, Mask], counts_N: Mask) -> Arrays:
        groups = self.features.groups
        in_groups = groups.take(np.flatnonzero(counts_N)).count() if groups else counts_N.sum()
        found = Arrays()
        for stage, correct_N in correct.items():
            labels_M = self.held_out.labels_K if stage in {Stage.FLEET, Stage.FINE_TUNED} else self.features.labels_N
            found[stage] = np.array([correct_N[counts_N].sum(), counts_N.sum(), in_groups, len(np.unique(labels_M))])
        return found

    @cached_property
    def _basis(self) -> bytes:
        """Identify the backbone and the turns. Otherwise the fleet would be credited with what turns gain."""
        turns_N = self.features.turns_N
        return self.model.key + (b"" if turns_N is None else np.bincount(turns_N).tobytes())

    @cached_property
    def _counts_N(self) -> Mask:
        return self.learner.is_asked(self.held_out) & self.learner.is_judged(self.held_out)

    @cached_property
    def _keys_N(self) -> npt.NDArray[np.uint64]:
        """Identify each picture together with its class and fold."""
        features = self.features
        pixels_N = np.frombuffer(features.records["pixels"][features.rows_N].tobytes(), np.uint64)[::2]
        return pixels_N ^ (features.labels_N * FOLDS + features.folds_N).astype(np.uint64)

    def _path(self, own: Stage) -> Path:
        return self.folder / f"{self.model.precision}@{self.model.network.input_shape[-1]}.{own}"


def _write_results(path: Path, found: _Results) -> None:
    arrays: Arrays = {"keys": found.keys_N, "counts": found.counts_N, **found.correct}
    write_arrays(path, arrays, {"backbone": found.backbone, "fleet_pictures": found.fleet_pictures}, lasting=False)


def _read_results(path: Path) -> _Results | None:
    try:
        arrays, values = read_arrays(path)
        return _Results(arrays.pop("keys"), arrays.pop("counts"), arrays, values["backbone"], values["fleet_pictures"])
    except (OSError, DamagedArrays, KeyError):
        return None
