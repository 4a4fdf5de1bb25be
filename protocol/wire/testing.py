"""What a device reports about its test pictures, which is only counts (BF-340, BF-341)."""

from dataclasses import dataclass
from typing import Final

from bitfleet.protocol.wire.schema import Blob, Int, Real, Record, Sequence, Text, key

MOST_TESTED: Final = 1000
"""A larger folder is sampled. That gives a range of ±3 points at most, and takes a small board a few minutes."""
MOST_SCORED: Final = 200
"""The sample with which versions are compared, at every rung. It also limits one device's weight in a decision."""
SOURCE: Final = Text(16)
"""Changes with a device's test pictures and their classes. Empty if it has none."""
_COUNT: Final = Int(0, 1 << 40)
_LABEL: Final = Int(0, 9_999)


@dataclass(frozen=True, slots=True)
class Answers:
    """One entry of a confusion matrix: the number of pictures of class `label` that were classified as `answer`."""

    label: int = key(1, _LABEL)
    answer: int = key(2, _LABEL)
    pictures: int = key(3, _COUNT)


@dataclass(frozen=True, slots=True)
class FileTest:
    """The result of the very file that a device runs, with its own classifier and its thresholds.

    Attributes:
        available: how many pictures its test folder has.
        other_classes: those of classes that the file does not have. They are left out.
        copies, unreadable: those of the sample that are training pictures too, or damaged. They are left out.
        answers: the confusion matrix. Empty if the message has no room for it.
    """

    pictures: int = key(1, Int(0, MOST_TESTED))
    right: int = key(2, Int(0, MOST_TESTED))
    available: int = key(3, _COUNT)
    other_classes: int = key(4, _COUNT, default=0)
    copies: int = key(5, _COUNT, default=0)
    unreadable: int = key(6, _COUNT, default=0)
    answers: tuple[Answers, ...] = key(7, Sequence(Record(Answers), MOST_TESTED), default=())


@dataclass(frozen=True, slots=True)
class CommonTest:
    """The result of a version's common classifier, without thresholds, on test pictures of the classes `labels`."""

    pictures: int = key(1, Int(1, MOST_SCORED))
    right: int = key(2, Int(0, MOST_SCORED))
    labels: tuple[int, ...] = key(3, Sequence(_LABEL, MOST_SCORED))


@dataclass(frozen=True, slots=True)
class ScoreReport:
    """The answer to an offer that `wants_report`.

    Attributes:
        score: the answer to any other offer of scoring (`protocol.classifier.held_out`).
        twin_share: the share of the validation pictures that have a near-copy among the training pictures.
        test_source: that of the offer. `test` is empty if those pictures could not be classified.
    """

    score: bytes = key(1, Blob(2048))
    twin_share: float = key(2, Real(0, 1), default=0.0)
    test_source: str = key(3, SOURCE, default="")
    test: tuple[CommonTest, ...] = key(4, Sequence(Record(CommonTest), 1), default=())
