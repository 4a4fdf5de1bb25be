"""The linear classifier at the end of every model, its answers, and how they are counted.

Whatever answers or measures goes through `LinearClassifier.decide`, so an accuracy is that of the answers.

Shapes: N pictures, O outputs, K of them, I features as a file stores them, and J = I + 1 with the bias.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import lru_cache
from typing import Any, Final, NamedTuple, Protocol, Self

import numpy as np
import numpy.typing as npt

from bitfleet.protocol.classifier import confidence
from bitfleet.protocol.classifier.class_names import labels_by_question, match, positions
from bitfleet.protocol.classifier.feature_sums import Int64
from bitfleet.protocol.classifier.metadata import parse_class_names, without_prefix
from bitfleet.protocol.classifier.ridge import Float64
from bitfleet.protocol.model.precision import Float32
from bitfleet.protocol.targets import ExactFile
from bitfleet.protocol.wire.messages import MAX_CLASSES

Array = npt.NDArray[Any]

UNKNOWN_ANSWER: Final = -2
UNSURE_ANSWER: Final = -3
"""The answers that are no output. The label of a picture without a class is −1, which equals no answer."""
REPORTED_UNKNOWN: Final = MAX_CLASSES - 1
"""Stands for `UNKNOWN_ANSWER` in a device's report, which has no negative numbers (BF-133)."""


class UnknownRule(Protocol):
    """Marks the pictures that resemble no class."""

    def strangers(self, features_NI: Any, /) -> npt.NDArray[np.bool_]: ...


class Predictions(NamedTuple):
    """Each picture's answer, its best output even if that is not the answer, and the probabilities of all outputs."""

    answers_N: Int64
    best_N: Int64
    probabilities_NO: Float32


class Counts(NamedTuple):
    """Answers by their result."""

    correct: int
    wrong: int
    unsure: int
    unknown: int

    @property
    def accuracy(self) -> float:
        return self.correct / sum(self)


def count_results(answers_N: Array, labels_N: Array) -> Counts:
    correct = int((answers_N == labels_N).sum())
    unsure = int((answers_N == UNSURE_ANSWER).sum())
    unknown = int((answers_N == UNKNOWN_ANSWER).sum())
    return Counts(correct, len(answers_N) - correct - unsure - unknown, unsure, unknown)


@dataclass(frozen=True)
class LinearClassifier:
    """Turns features into logits, and logits into answers.

    Attributes:
        names: the class of each output, which includes its question. An output with an empty name is never predicted.
        unknown: the rule for pictures that resemble no class.
        layer_OJ: the weights, scaled for a calibrated softmax. Empty if a runtime computes the logits.
        least_O: each output's threshold, if there are any. Those who compare versions leave them out.
    """

    names: tuple[str, ...]
    unknown: UnknownRule | None = None
    layer_OJ: Float64 = field(default_factory=lambda: np.empty((0, 0)))
    least_O: tuple[float, ...] = ()

    @classmethod
    def from_file(cls, model: bytes) -> Self:
        """Its logits equal those of an integer file in every bit. Raises like `ExactFile`."""
        file = ExactFile(model)
        facts = without_prefix(file.metadata)
        layer = file.network.layers[-1]
        coding = file.coding(layer.inputs[0])
        codes_OI, scale_O, bias_O = file.weights(layer)
        weight_OI = codes_OI.astype(np.float64) * scale_O[:, None] * coding.step
        layer_OJ = np.column_stack([weight_OI, bias_O - coding.zero * weight_OI.sum(axis=1)])
        return cls(parse_class_names(facts) or positions(len(bias_O)), confidence.parse_unknown_rule(facts), layer_OJ)

    @classmethod
    def from_weights(cls, labels_K: Int64, layer_KJ: Array, facts: Mapping[str, str] | None = None) -> Self:
        """Return a classifier with a single question, whose classes are these numbers."""
        names = tuple(str(label) if label in labels_K else "" for label in range(labels_K.max() + 1))
        return cls(names, None, np.zeros((len(names), layer_KJ.shape[1]))).with_outputs(labels_K, layer_KJ, facts or {})

    def with_outputs(self, labels_K: Int64, layer_KJ: Array, facts: Mapping[str, str]) -> Self:
        """Replace the weights of some outputs, and the rule for `unknown` if the facts have one."""
        layer_OJ = self.layer_OJ.copy()
        layer_OJ[labels_K] = layer_KJ
        return replace(self, layer_OJ=layer_OJ, unknown=confidence.parse_unknown_rule(facts) or self.unknown)

    def logits(self, stored_NI: Array) -> Float32:
        return np.asarray(stored_NI @ self.layer_OJ[:, :-1].T + self.layer_OJ[:, -1], np.float32)

    def test(self, stored_NI: Array, labels_N: Array) -> Counts:
        return count_results(self.decide(self.logits(stored_NI), stored_NI, labels_N).answers_N, labels_N)

    def decide(
        self, logits_NO: Array, stored_NI: Array | None, labels_N: Array | None = None, min_confidence: float = 0.0
    ) -> Predictions:
        """Answer the question that each picture's label belongs to, or else the one with the highest logit.

        The probabilities of a question's classes add up to 1. Without features, no picture is unknown.
        """
        logits_NO = logits_NO[:, : len(self.names)]
        if not all(self.names):
            logits_NO = np.where(list(map(bool, self.names)), logits_NO, -np.inf)
        probabilities_NO = softmax(logits_NO)
        best_N = logits_NO.argmax(axis=1)
        for outputs_K in _outputs_by_question(self.names):
            probabilities_NO[:, outputs_K] = softmax(logits_NO[:, outputs_K])
            if labels_N is not None:
                best_N = np.where(np.isin(labels_N, outputs_K), outputs_K[logits_NO[:, outputs_K].argmax(1)], best_N)
        answers_N = best_N.copy()
        if min_confidence or self.least_O:
            confidence_N = probabilities_NO[np.arange(len(best_N)), best_N]
            answers_N[confidence_N < min_confidence] = UNSURE_ANSWER
            if self.least_O:
                answers_N[confidence_N < np.array(self.least_O)[best_N]] = UNKNOWN_ANSWER
        if self.unknown is not None and stored_NI is not None:
            answers_N[self.unknown.strangers(stored_NI)] = UNKNOWN_ANSWER
        return Predictions(answers_N, best_N, probabilities_NO)


@lru_cache(maxsize=16)
def _outputs_by_question(names: tuple[str, ...]) -> list[Int64]:
    """Empty unless there are several questions. One with a single class is left out: that competes with all others."""
    named = [[at for at in outputs if names[at]] for outputs in labels_by_question(names)]
    return [np.array(outputs) for outputs in named if len(outputs) > 1 and len(named) > 1]


def softmax(logits_NC: Float32) -> Float32:
    """exp(l) / Σ exp(l) over the classes; the largest l is subtracted first, so that nothing overflows."""
    exponentials_NC = np.exp(logits_NC - logits_NC.max(axis=1, keepdims=True))
    return exponentials_NC / exponentials_NC.sum(axis=1, keepdims=True)


# --- Test pictures, which are labelled by the names of their folders, as a device's own are ---

NO_CLASS: Final = -1


def select_labelled(
    names_N: npt.NDArray[np.str_], classes: tuple[str, ...], labels: Mapping[str, int] | None = None
) -> tuple[npt.NDArray[np.intp], npt.NDArray[np.int64]]:
    """Return the positions of the pictures that count, and their labels.

    Args:
        names_N: the class name of each picture.
        classes: the model's classes. An output without a class has an empty name.
        labels: the output for every name that devices may use. By default, these are just the `classes`.
    """
    labels = labels or {name: at for at, name in enumerate(classes) if name}
    known = tuple(labels)
    found, which_N = np.unique(names_N, return_inverse=True)
    matched = {name: labels[known[at]] for name, at in match(tuple(found.tolist()), known).index.items()}
    labels_N = np.array([matched.get(name, NO_CLASS) for name in found.tolist()], np.int64)[which_N]
    positions_K = np.flatnonzero(np.isin(labels_N, _asked_labels(classes)))
    return positions_K, labels_N[positions_K]


def _asked_labels(classes: tuple[str, ...]) -> list[int]:
    """List the outputs that have a class. One of several questions is left out if it has one class: it cannot err."""
    named = ([label for label in labels if classes[label]] for labels in labels_by_question(classes))
    questions = [labels for labels in named if labels]
    return [label for labels in questions if len(labels) > 1 or len(questions) == 1 for label in labels]
