"""A question's classifier on the camera, which follows new labels within seconds.

It is learned and validated as the agent's is (`edge.inference.classifier.learner`): adapted from the fleet's, or solved
from the labels alone if there is no fleet. Unlike the agent, the camera adds classes that the fleet does not know yet.

Decisions use probabilities at a fixed scale. The confidence that is shown is fitted to the validation.
"""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import cached_property
from math import inf
from pathlib import Path
from typing import Any, Final, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.groups import Groups
from bitfleet.edge.camera.library import Picture
from bitfleet.edge.camera.model import Model, Outputs
from bitfleet.edge.camera.similarity import appearance, distances
from bitfleet.edge.inference.classifier.feature_cache import Features
from bitfleet.edge.inference.classifier.learner import NEVER, Mask, SiteLearner
from bitfleet.edge.inference.session import PersonalClassifier
from bitfleet.protocol.classifier.accuracy import Accuracy, Claim, are_most
from bitfleet.protocol.classifier.confidence import UNKNOWN, fitted_scale, spans_folds, usual_scale
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.held_out import HeldOut
from bitfleet.protocol.classifier.linear import LinearClassifier, softmax
from bitfleet.protocol.classifier.ridge import LEAST_CLASSES, SHARPNESS, Float64
from bitfleet.protocol.classifier.site import Adapter
from bitfleet.protocol.costs.budget import DAY_S
from bitfleet.protocol.model.precision import Float32

NEIGHBOURS: Final = 3
FAMILIAR_PERCENT: Final = 97
"""A picture is unknown if it looks less like its nearest labelled pictures than this share of the labelled ones look
like those of other folds."""
LAYOUT_PERCENT: Final = 85
LAYOUT_TIMES: Final = 1.1
"""It is also unknown if its layout differs this many times as much as that of this share."""
MIN_FAMILIAR: Final = 20
"""With fewer labelled pictures, nothing is called unknown."""


class Labelled(NamedTuple):
    """Labelled pictures: their records in the feature cache, their class names, and their folds."""

    records: npt.NDArray[Any]
    names: Sequence[str]
    groups: Groups


@dataclass(frozen=True)
class Familiar:
    """Recognizes pictures that resemble nothing labelled. Softmax cannot: it gives most strangers over 80 %.

    Appearance finds a stranger that fills the picture. In a wide view the seasons change appearance more than a puma
    does, so the layout is compared too, if the model has one. That takes labels of several days: those of one day
    are so alike that known animals would be strangers on the next.
    """

    x_MI: Float32
    limit: float
    classes_K: Mask
    """The classes that have enough pictures on this device to compare with."""
    roots: int = 0
    layout_limit: float = inf

    @classmethod
    def of(cls, x_NI: Float32, labels_N: Int64, groups: Groups, classes: int, roots: int) -> Self | None:
        if len(x_NI) < MIN_FAMILIAR:
            return None
        is_twin_NN = groups.folds_N[:, None] == groups.folds_N
        looks_N, layouts_N = (_nearest(np.where(is_twin_NN, np.inf, each)) for each in _differences(x_NI, x_NI, roots))
        if not np.isfinite(looks_N).all():
            return None
        has_enough_K = np.bincount(labels_N, minlength=classes) >= NEIGHBOURS
        uses_layout = roots and groups.held_back
        layout_limit = LAYOUT_TIMES * float(np.percentile(layouts_N, LAYOUT_PERCENT)) if uses_layout else inf
        return cls(x_NI, float(np.percentile(looks_N, FAMILIAR_PERCENT)), has_enough_K, roots, layout_limit)

    def strangers(self, x_NI: Float32) -> Mask:
        looks_N, layouts_N = map(_nearest, _differences(x_NI, self.x_MI, self.roots))
        return (looks_N > self.limit) | (layouts_N > self.layout_limit)


def _differences(x_NI: Float32, others_MI: Float32, roots: int) -> tuple[Float32, Float32]:
    """Return the distances [N, M] in appearance and in layout."""
    looks_NM = distances(appearance(x_NI, roots), appearance(others_MI, roots))
    return looks_NM, _squared_distances(x_NI[:, roots:], others_MI[:, roots:])


def _squared_distances(x_NI: Float32, others_MI: Float32) -> Float32:
    return np.asarray((x_NI**2).sum(axis=1)[:, None] - 2 * x_NI @ others_MI.T + (others_MI**2).sum(axis=1))


def _nearest(distances_NM: Float32) -> Float32:
    return np.partition(distances_NM, NEIGHBOURS - 1, axis=1)[:, :NEIGHBOURS].mean(axis=1)


@dataclass(frozen=True)
class Validation:
    """The result of cross-validation.

    Attributes:
        rows_M: the labelled pictures that were evaluated.
        probabilities_MK: their class probabilities.
        right_with_half: how many were right with half of the device's labels.
    """

    rows_M: Int64
    probabilities_MK: Float32
    right: int
    right_with_half: int


@dataclass(frozen=True)
class Classifier:
    """Turns a model's outputs into probabilities. Without `layer_KJ`, it uses the logits of the model's `outputs`.

    Multiplying its logits by `factor` would make the probabilities match its accuracy.
    """

    classes: tuple[str, ...]
    layer_KJ: Float64 | None = None
    familiar: Familiar | None = None
    validation: Validation | None = field(default=None, repr=False)
    factor: float = 1.0
    outputs: tuple[str, ...] = ()

    @classmethod
    def of_model(cls, titles: Sequence[str], factor: float = 1.0) -> Self | None:
        """Return the model's own classifier, or None if `titles` names fewer than two classes."""
        classes = tuple(dict.fromkeys(filter(None, titles)))
        return cls(classes, factor=factor, outputs=tuple(titles)) if len(classes) > 1 else None

    @property
    def answers(self) -> tuple[str, ...]:
        return (*self.classes, UNKNOWN)

    def logits(self, outputs: Outputs) -> Float32:
        """Return float32[1, K]. The probabilities of a model's outputs with the same class add up."""
        if self.layer_KJ is not None:
            return self._logits_of(outputs.features_I[None])
        logits_O = outputs.logits_O[: len(self.outputs)] / self.factor
        is_class_KO = np.array(self.classes)[:, None] == np.array(self.outputs)
        return np.asarray(np.logaddexp.reduce(np.where(is_class_KO, logits_O, -np.inf), axis=1)[None])

    def classify_features(self, x_NI: Float32) -> Float32:
        """Return float32[N, len(answers)]. Requires `layer_KJ`."""
        p_NK = softmax(self._logits_of(x_NI))
        unknown_N = np.zeros(len(x_NI), bool)
        if self.familiar:
            unknown_N = self.familiar.strangers(x_NI) & self.familiar.classes_K[p_NK.argmax(axis=1)]
        return np.column_stack([p_NK * ~unknown_N[:, None], unknown_N])

    def _logits_of(self, x_NI: Float32) -> Float32:
        assert self.layer_KJ is not None
        return LinearClassifier(self.classes, layer_OJ=self.layer_KJ).logits(x_NI)


@dataclass(frozen=True)
class Candidates:
    """What the camera has learned for a question.

    Attributes:
        own: adapted from the fleet's classifier, or learned alone. None if fewer than two classes are known.
        common: the fleet's as it is, if that knows all classes.
        keeps_common: whether that has won the validation.
    """

    own: Classifier | None
    common: Classifier | None = None
    keeps_common: bool = False

    @property
    def best(self) -> Classifier | None:
        return self.common if self.keeps_common else self.own

    def as_agent(self, agents: PersonalClassifier, model: Model, outputs: Sequence[str]) -> Classifier | None:
        """Follow the agent, if its classifier covers the classes. `outputs` is that of `Names`."""
        if self.own is None or not len(agents.labels_K):
            return self.common or self.own
        is_class_CK = np.array(self.own.classes)[:, None] == np.array(outputs)[agents.labels_K]
        if not is_class_CK.any(axis=1).all():
            return self.best
        return replace(self.own, layer_KJ=is_class_CK @ _for_real_features(agents, model))


def _for_real_features(agents: PersonalClassifier, model: Model) -> Float64:
    """Undo `protocol.classifier.site.for_stored_features`."""
    layer_KJ = agents.layer_KJ.astype(np.float64) / model.factor
    layer_KJ[:, -1] += layer_KJ[:, :-1].sum(axis=1) * model.scale.zero
    layer_KJ[:, :-1] /= model.scale.step
    return layer_KJ


def fit(
    model: Model, labelled: Labelled, outputs: Sequence[str] = (), fleet: HeldOut | None = None, fleet_pictures: int = 0
) -> Candidates:
    """Learn a question.

    Args:
        model: the one that has computed the features.
        labelled: the device's pictures.
        outputs: the question's class for each of the model's outputs, or an empty string.
        fleet: the model's held-out classifiers for these classes, if the device has them.
        fleet_pictures: how many pictures they were solved from.
    """
    theirs = [outputs[label] for label in fleet.labels_K.tolist()] if fleet else []
    classes = (*theirs, *sorted(set(labelled.names).difference(theirs)))
    if labelled.names and len(classes) >= LEAST_CLASSES:
        with suppress(np.linalg.LinAlgError):  # all features are 0
            fitter = _Fitter(model, labelled, classes)
            return fitter.adapt(fleet, fleet_pictures) if fleet else Candidates(fitter.solve_alone())
    return Candidates(Classifier.of_model(outputs, model.factor))


class _Fitter:
    """Gives the learner a question's pictures, labelled by their positions in `classes`."""

    def __init__(self, model: Model, labelled: Labelled, classes: tuple[str, ...]) -> None:
        self._model = model
        self._classes = classes
        self._labels_K = np.arange(len(classes))
        self._labels_N = np.array([classes.index(name) for name in labelled.names])
        self._groups = labelled.groups
        features = Features(labelled.records, np.arange(len(labelled.names)), self._labels_N, groups=self._groups)
        self._learner = SiteLearner(model, features)

    @cached_property
    def _x_NI(self) -> Float32:
        """Computed only after solving, which needs the most memory."""
        return self._model.scale.real(self._learner.features.records["values"])

    @cached_property
    def _familiar(self) -> Familiar | None:
        return Familiar.of(self._x_NI, self._labels_N, self._groups, len(self._classes), self._model.roots)

    def solve_alone(self) -> Classifier:
        learner = self._learner
        folds_N = self._groups.folds_N
        is_judged_N = spans_folds(self._labels_N, folds_N) & (folds_N < self._model.folds)
        with_half = learner.validate_alone(self._labels_K, halved=True)
        return self._classifier(learner.solve_alone(), learner.validate_alone(self._labels_K), with_half, is_judged_N)

    def adapt(self, fleet: HeldOut, fleet_pictures: int) -> Candidates:
        """The fleet's classes come first. The others start without weights."""
        learner = self._learner
        start = fleet.mixed(self._labels_K, np.eye(len(self._classes), len(fleet.labels_K), dtype=np.float32))
        adapter = Adapter(start, self._model.unit, self._model.roots)
        common = learner.validate_common(start, fleet_pictures)
        adapted = learner.validate_adapted(adapter, common)
        with_half = learner.validate_adapted(adapter, common, halved=True)
        own = self._classifier(adapter.adapted(learner.own), adapted, with_half, learner.is_judged(adapted))
        if len(self._classes) > len(fleet.labels_K):
            return Candidates(own)
        as_it_is = self._classifier(start.whole(), common, with_half, learner.is_judged(common))
        return Candidates(own, as_it_is, learner.prefers_common(common, adapted))

    def _classifier(self, layer_KJ: Float64, held_out: HeldOut, with_half: HeldOut, is_judged_N: Mask) -> Classifier:
        """Count the results of the validation, and fit the confidence to them."""
        folds_N = self._groups.folds_N
        rows_M = np.flatnonzero(is_judged_N)
        validation = None
        scale = usual_scale(len(self._classes))
        if len(rows_M) and len(set(folds_N.tolist())) > 1:
            logits_MK = held_out.logits(self._x_NI, folds_N)[rows_M]
            right = int(self._learner.is_correct(held_out)[rows_M].sum())
            right_with_half = int(self._learner.is_correct(with_half)[rows_M].sum())
            validation = Validation(rows_M, softmax(logits_MK), right, right_with_half)
            fitted = fitted_scale(_scores(logits_MK), self._labels_N[rows_M])
            scale = fitted if self._groups.held_back else min(fitted, scale)
        return Classifier(self._classes, layer_KJ, self._familiar, validation, scale / SHARPNESS)


def _scores(logits_MK: Float32) -> Float64:
    """A class that a fold has not seen gets the score of any wrong class, or it would decide the scale by itself."""
    return np.where(logits_MK > NEVER / 2, logits_MK, 0).astype(np.float64) / SHARPNESS


# --- How good it is, how that has changed, and which labels to check ---

MISLABELLED: Final = 0.8
"""If another class has this probability, the label is probably wrong."""
WEEK_DAYS: Final = 7
KEPT_DAYS: Final = 60
FIRST_DAY: Final = 20_000
"""In days since 1970. An earlier date comes from a clock that has not been set."""


class Confusion(NamedTuple):
    """Pictures of one class that were taken for another."""

    label: str
    answer: str
    is_mislabelled: bool
    pictures: list[Picture]


@dataclass(frozen=True)
class Review:
    """The result of cross-validation.

    Attributes:
        gain: the accuracy that the second half of the labels added, in points.
        at_night: the accuracy on infrared pictures alone.
        claim: the accuracy on other days; None until most classes have several.
        unjudged: the classes whose pictures are all of one day or visit.
    """

    accuracy: Accuracy
    confusions: list[Confusion]
    gain: float
    at_night: Accuracy
    claim: Claim | None = None
    unjudged: tuple[str, ...] = ()

    @classmethod
    def of(
        cls,
        classifier: Classifier,
        pictures: Sequence[Picture],
        names: Sequence[str],
        is_night: Sequence[bool],
        groups: Groups,
    ) -> Self | None:
        """Review a classifier that was fitted to these pictures. Returns None if it could not be validated."""
        found = classifier.validation
        if found is None:
            return None
        answers = Counter[tuple[str, str]]()
        wrong = defaultdict[tuple[str, str, bool], list[Picture]](list)
        at_night = Counter[tuple[str, str]]()
        for row, p_K in zip(found.rows_M.tolist(), found.probabilities_MK, strict=True):
            answer = classifier.classes[p_K.argmax()]
            answers[names[row], answer] += 1
            at_night[names[row], answer] += is_night[row]
            if answer != names[row]:
                wrong[names[row], answer, bool(p_K.max() >= MISLABELLED)].append(pictures[row])
        confusions = [Confusion(*kind, shown) for kind, shown in wrong.items()]
        confusions.sort(key=lambda each: (not each.is_mislabelled, -len(each.pictures)))
        gain = 100 * (found.right - found.right_with_half) / len(found.rows_M)
        count = len(set(groups.groups_N[found.rows_M].tolist()))
        unjudged = tuple(sorted(set(names) - {label for label, _ in answers}))
        claim = None
        if groups.held_back and are_most(len(set(names)) - len(unjudged), len(set(names))):
            claim = Claim(found.right, len(found.rows_M), count, groups.held_back)
        return cls(Accuracy.of(answers), confusions, gain, Accuracy.of(at_night), claim, unjudged)


class AccuracyHistory:
    """The last accuracy of each day on which it changed."""

    def __init__(self, file: Path) -> None:
        self._file = file
        self._days: dict[int, tuple[int, int]] = {}
        with suppress(OSError, ValueError, TypeError):
            self._days = {int(day): (int(right), int(total)) for day, right, total in json.loads(file.read_bytes())}

    def add(self, accuracy: Accuracy, now: float) -> None:
        today = int(now // DAY_S)
        result = (accuracy.right, accuracy.pictures)
        past = sorted(item for item in self._days.items() if item[0] <= today)  # the clock may have been ahead
        if today < FIRST_DAY or (past and past[-1][1] == result):
            return
        self._days = dict([*past[-KEPT_DAYS:], (today, result)])
        with suppress(OSError):
            write_atomic(self._file, json.dumps([(day, *each) for day, each in self._days.items()]).encode())

    def clear(self) -> None:
        self._file.unlink(missing_ok=True)

    def last_week(self, now: float) -> Accuracy | None:
        """Return the accuracy of a week ago, if it was known then."""
        day = max((day for day in self._days if day <= now // DAY_S - WEEK_DAYS), default=None)
        return None if day is None else Accuracy(right=self._days[day][0], pictures=self._days[day][1])
