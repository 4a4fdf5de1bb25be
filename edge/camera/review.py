"""How good the camera's classifier is, how that has changed, and which labels to check."""

import json
from collections import Counter, defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, Self

from bitfleet.common.files.writing import write_atomic
from bitfleet.datasets.groups import Groups
from bitfleet.edge.camera.classifier import Classifier
from bitfleet.edge.camera.library import Picture
from bitfleet.protocol.classifier.accuracy import Accuracy, Claim, are_most

MISLABELLED: Final = 0.8
"""If another class has this probability, the label is probably wrong."""
DAY_S: Final = 86_400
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


class History:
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
