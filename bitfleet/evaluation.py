"""A model's results on labelled pictures: accuracy, precision and recall by class, confusions, and every answer."""

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from functools import cached_property
from html import escape
from math import floor
from typing import Any, Final

import numpy as np

from bitfleet.common.number_formats import percent
from bitfleet.common.text import csv_text
from bitfleet.errors import Error
from bitfleet.protocol.classifier import accuracy
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, Counts, count_results
from bitfleet.protocol.text import printable

THRESHOLD_STEPS: Final = 10_000
"""Thresholds have four decimals, because a fine-tuned model is more than 99 % sure of most pictures."""
LEAST_KEPT: Final = 5
"""A threshold rests on at least this many pictures. The surest two or three are often correct by luck."""


@dataclass(frozen=True)
class Prediction:
    """The predicted class, `answer`, of a picture whose true class is `label`."""

    picture: str
    label: str
    answer: str
    confidence: float

    @property
    def is_right(self) -> bool:
        return self.answer == self.label


@dataclass(frozen=True)
class ClassResult:
    """`precision` is None if the class was never predicted, and `recall` if it has no pictures."""

    name: str
    pictures: int
    right: int
    precision: float | None
    recall: float | None


@dataclass(frozen=True)
class Threshold:
    """The least `confidence` at which a class has the wanted precision: 0 if it needs none, None if none is enough.

    Of the `predicted` pictures that the model takes for the class, that many are `kept`, and `right` of those.
    """

    name: str
    confidence: float | None
    predicted: int
    kept: int = 0
    right: int = 0

    @property
    def precision(self) -> float | None:
        return self.right / self.kept if self.kept else None

    @property
    def range(self) -> tuple[float, float] | None:
        """Wilson's 90 % interval of the precision. It is optimistic, since the same pictures chose the threshold."""
        return _wilson_range(self.right, self.kept) if self.kept else None

    def as_dict(self) -> dict[str, Any]:
        return asdict(self) | {"precision": self.precision, "range": self.range}


def _wilson_range(right: int, pictures: int) -> tuple[float, float]:
    """Take the pictures as unrelated."""
    return accuracy.Claim(right, pictures, groups=pictures, held_back="").range


def _lowest_threshold(name: str, predictions: Sequence[Prediction], precision: float) -> Threshold:
    by_step = defaultdict[int, list[bool]](list)
    for each in predictions:
        by_step[floor(each.confidence * THRESHOLD_STEPS)].append(each.is_right)
    found = Threshold(name, None, len(predictions))
    kept = right = 0
    for step in sorted(by_step, reverse=True):
        kept += len(by_step[step])
        right += sum(by_step[step])
        if kept >= LEAST_KEPT and right / kept >= precision:
            confidence = 0.0 if kept == len(predictions) else step / THRESHOLD_STEPS
            found = Threshold(name, confidence, len(predictions), kept, right)
    return found


@dataclass(frozen=True, repr=False)
class Evaluation:
    """What `Model.evaluate` found. The prediction "unknown" counts as wrong.

    Attributes:
        classes: the model's classes.
        predictions: one for each picture that counts; at least one.
        notes: what was left out, and why.
        learned: about how many of the pictures the model has learned from, if its file can tell.
        may_be_learned: whether the model is a fleet's, which cannot tell, and nothing marks these as test pictures.
        has_thresholds: whether the model has any, and so has answered "unknown" below them.
    """

    classes: tuple[str, ...]
    predictions: tuple[Prediction, ...]
    notes: tuple[str, ...] = ()
    learned: int = 0
    may_be_learned: bool = False
    has_thresholds: bool = False

    @property
    def pictures(self) -> int:
        return len(self.predictions)

    @property
    def right(self) -> int:
        return self._counts.correct

    @cached_property
    def _counts(self) -> Counts:
        outputs = {name: at for at, name in enumerate(self.classes)}
        answers_N = np.array([outputs.get(each.answer, UNKNOWN_ANSWER) for each in self.predictions])
        return count_results(answers_N, np.array([outputs.get(each.label) for each in self.predictions]))

    @property
    def accuracy(self) -> float:
        return self.right / self.pictures

    @property
    def range(self) -> tuple[float, float]:
        """Wilson's 90 % interval, which is too narrow if many pictures are alike."""
        return _wilson_range(self.right, self.pictures)

    @cached_property
    def confusion(self) -> Mapping[str, Mapping[str, int]]:
        """Counts of pictures by class and then by prediction, with "unknown" last if it was given."""
        counts = Counter((each.label, each.answer) for each in self.predictions)
        answers = [*self.classes, *(answer for _, answer in counts if answer == UNKNOWN)]
        columns = dict.fromkeys(answers)
        return {label: {answer: counts[label, answer] for answer in columns} for label in self.classes}

    @cached_property
    def by_class(self) -> tuple[ClassResult, ...]:
        answered = Counter(each.answer for each in self.predictions)
        found = []
        for name, row in self.confusion.items():
            pictures = sum(row.values())
            precision = row[name] / answered[name] if answered[name] else None
            recall = row[name] / pictures if pictures else None
            found.append(ClassResult(name, pictures, row[name], precision, recall))
        return tuple(found)

    @property
    def mistakes(self) -> tuple[Prediction, ...]:
        """The wrong predictions, the most confident first."""
        wrong = (each for each in self.predictions if not each.is_right)
        return tuple(sorted(wrong, key=lambda each: -each.confidence))

    def thresholds(self, precision: float) -> tuple[Threshold, ...]:
        """Find for each class the lowest confidence from which at least this share of its predictions is correct."""
        if not 0 < precision <= 1:
            raise Error(f"precision {precision!r}: expected above 0 and at most 1, such as 0.95")
        if self.has_thresholds:
            raise Error("the model's thresholds have hidden predictions: evaluate model.with_thresholds({}) instead")
        by_answer = defaultdict[str, list[Prediction]](list)
        for each in self.predictions:
            by_answer[each.answer].append(each)
        return tuple(_lowest_threshold(name, by_answer[name], precision) for name in self.classes)

    def as_dict(self) -> dict[str, Any]:
        """Return everything but the correct predictions, ready for `json.dumps`."""
        return {
            "pictures": self.pictures,
            "right": self.right,
            "accuracy": self.accuracy,
            "range": list(self.range),
            "by_class": list(map(asdict, self.by_class)),
            "confusion": self.confusion,
            "mistakes": list(map(asdict, self.mistakes)),
            "notes": list(self.notes),
            "learned": self.learned,
            "may_be_learned": self.may_be_learned,
        }

    def as_csv(self) -> str:
        """Return a row for each picture. A name that looks like a formula is prefixed with `'`."""
        rows = [
            (each.picture, each.label, each.answer, f"{each.confidence:.4f}", int(each.is_right))
            for each in self.predictions
        ]
        return csv_text([("picture", "label", "answer", "confidence", "right"), *rows])

    def __str__(self) -> str:
        low, high = self.range
        unknown = f"; {self._counts.unknown:,} unknown" if self._counts.unknown else ""
        counted = accuracy.Accuracy(self.pictures, self.right)
        if self.may_be_learned:
            return f"{counted}{unknown}; too high if the fleet has learned from these pictures"
        text = f"{counted}; range {100 * low:.0f} to {100 * high:.0f} %{unknown}"
        if self.learned:
            share = "all" if self.learned == self.pictures else f"about {self.learned:,}"
            text += f"; too high, as the model has learned from {share} of these pictures"
        return text

    def __repr__(self) -> str:
        return f"<bitfleet.Evaluation {self}>"

    def _repr_html_(self) -> str:
        """Show the classes as a table in a notebook."""
        rows = ["<tr><th>class<th>pictures<th>correct<th>precision<th>recall"]
        for each in self.by_class:
            cells = (
                escape(printable(each.name)),
                each.pictures,
                each.right,
                percent(each.precision),
                percent(each.recall),
            )
            rows.append("<tr>" + "".join(f"<td>{cell}" for cell in cells))
        return f"<p>{self}</p><table>{''.join(rows)}</table>"
