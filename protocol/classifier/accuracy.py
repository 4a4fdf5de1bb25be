"""A model's accuracy, overall and per class, the classes it confuses, and how far the figure can be trusted."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import sqrt
from typing import Final, Self

from bitfleet.protocol.classifier.class_names import quoted
from bitfleet.protocol.wire.messages import HeldBack

CONFUSIONS_SHOWN: Final = 3
APPLIES_TO: Final = {HeldBack.DAYS.value: "on other days", HeldBack.OBJECTS.value: "on other objects or sites"}
NOT_KNOWN: Final = "accuracy on other days not known yet"
CURE: Final = (
    "To measure the accuracy, add pictures of another day, or sort them into a subfolder for each object or site."
)
ALIKE: Final = 0.15
"""The correlation between the results of two pictures of one object. This much was seen among meters."""
ALIKE_IN_A_DAY: Final = 0.4
"""The same for one day, as seen at a camera trap, where a day often shows a single animal."""
RANGE_SIGMAS: Final = 1.645
"""A range of this many standard errors is right nine times out of ten."""


@dataclass(frozen=True, slots=True)
class ClassAccuracy:
    """Accuracy on one class. The most common wrong answer is `taken_for`, given for `confused` pictures."""

    name: str
    pictures: int
    right: int
    taken_for: str = ""
    confused: int = 0

    def __str__(self) -> str:
        """Describe the most common mistake."""
        are = "is" if self.confused == 1 else "are"
        return f"{self.confused:,} of {self.pictures:,} {quoted(self.name)} {are} mistaken for {quoted(self.taken_for)}"


@dataclass(frozen=True, slots=True)
class Accuracy:
    """The number of correctly classified pictures. `classes` is sorted worst first."""

    pictures: int
    right: int
    classes: tuple[ClassAccuracy, ...] = ()

    @classmethod
    def of(cls, answers: Mapping[tuple[str, str], int]) -> Self:
        """Summarize a confusion matrix, given as picture counts by (true class, predicted class)."""
        by_class = defaultdict[str, Counter[str]](Counter)
        for (name, answer), count in answers.items():
            by_class[name][answer] += count
        classes = [_of_class(name, found) for name, found in by_class.items() if found.total()]
        classes.sort(key=lambda each: (each.right / each.pictures, -each.pictures, each.name))
        return cls(sum(each.pictures for each in classes), sum(each.right for each in classes), tuple(classes))

    def __str__(self) -> str:
        if not self.pictures:
            return "no pictures"
        percent = 100 if self.right == self.pictures else min(99, round(100 * self.right / self.pictures))
        noun = "picture" if self.pictures == 1 else "pictures"
        return f"{self.right:,} of {self.pictures:,} {noun} correct ({percent} %)"

    @property
    def confusions(self) -> str:
        """A sentence listing the most common mistakes, or an empty string if there are none."""
        confused = sorted((each for each in self.classes if each.confused), key=lambda each: -each.confused)
        return "; ".join(map(str, confused[:CONFUSIONS_SHOWN]))


@dataclass(frozen=True, slots=True)
class Claim:
    """The accuracy on `groups` whole days or objects that were held back. `held_back` is a `HeldBack`."""

    right: int
    pictures: int
    groups: int
    held_back: str

    @property
    def accuracy(self) -> float:
        return self.right / self.pictures

    @property
    def worth(self) -> float:
        """How many unrelated pictures would make the accuracy as certain (Kish's design effect)."""
        alike = ALIKE_IN_A_DAY if self.held_back == HeldBack.DAYS else ALIKE
        return self.pictures / (1 + alike * max(0.0, self.pictures / max(1, self.groups) - 1))

    @property
    def range(self) -> tuple[float, float]:
        """Wilson's score interval."""
        p = self.accuracy
        extra = RANGE_SIGMAS**2 / self.worth
        middle = p + extra / 2
        half = sqrt(extra * (p * (1 - p) + extra / 4))
        return max(0.0, (middle - half) / (1 + extra)), min(1.0, (middle + half) / (1 + extra))

    @property
    def applies_to(self) -> str:
        return APPLIES_TO[self.held_back]

    def __str__(self) -> str:
        low, high = self.range
        return f"{100 * low:.0f} to {high:.0%} accuracy {self.applies_to}"


def are_most(measured: int, classes: int) -> bool:
    """Whether the results of this many classes can stand for all. Those of one class out of two cannot."""
    return 2 * measured > classes


def _of_class(name: str, found: Counter[str]) -> ClassAccuracy:
    wrong = Counter({answer: count for answer, count in found.items() if answer != name and count})
    (taken_for, confused), *_ = wrong.most_common(1) or [("", 0)]
    return ClassAccuracy(name, found.total(), found[name], taken_for, confused)


# --- Too few pictures ---
# Cross-validation cannot be trusted if holding back a day or an object removes much of a small class.

LEAST_PER_CLASS: Final = 10
"""With five pictures a class, it gave 18 % for a camera trap's model that was right 60 % of the time."""
TOO_FEW: Final = "as there are too few pictures"
TOO_FEW_ADVICE: Final = f"To measure it, each class needs about {LEAST_PER_CLASS} pictures, of several days or objects."


def are_too_few(pictures_K: Iterable[int]) -> bool:
    """Judge by the median class, so that neither one rare class nor one common class decides.

    `pictures_K` counts those that can be cross-validated, so it is 0 for a class that is all in one fold.
    """
    from statistics import median  # noqa: PLC0415 (it loads `decimal`, which most commands do not need)

    return median(list(pictures_K) or [0]) < LEAST_PER_CLASS
