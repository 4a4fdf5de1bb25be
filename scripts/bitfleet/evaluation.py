"""A model's results on labelled pictures: accuracy, precision and recall by class, confusions, and every answer."""

from collections import Counter
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from functools import cached_property
from html import escape
from typing import Any

import numpy as np

from bitfleet.common.number_formats import percent
from bitfleet.common.text import csv_text
from bitfleet.protocol.classifier import accuracy
from bitfleet.protocol.classifier.confidence import UNKNOWN
from bitfleet.protocol.classifier.linear import UNKNOWN_ANSWER, Counts, count_results
from bitfleet.protocol.text import printable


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


@dataclass(frozen=True, repr=False)
class Evaluation:
    """What `Model.evaluate` found. The prediction "unknown" counts as wrong.

    Attributes:
        classes: the model's classes.
        predictions: one for each picture that counts; at least one.
        notes: what was left out, and why.
        learned: about how many of the pictures the model has learned from, if its file can tell.
        may_be_learned: whether the model is a fleet's, which cannot tell, and nothing marks these as test pictures.
    """

    classes: tuple[str, ...]
    predictions: tuple[Prediction, ...]
    notes: tuple[str, ...] = ()
    learned: int = 0
    may_be_learned: bool = False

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
        return accuracy.Claim(self.right, self.pictures, groups=self.pictures, held_back="").range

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
