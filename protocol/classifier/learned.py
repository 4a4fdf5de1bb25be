"""What a file says about the pictures behind it. Nothing in it tells what a picture shows."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final, Self

from bitfleet.protocol.classifier.class_names import listed, same_names
from bitfleet.protocol.classifier.fine_tuning import is_fine_tuned
from bitfleet.protocol.classifier.metadata import parse_class_names

KEY: Final = "learned_from"
LEARNED_ACCURACY: Final = "learned_accuracy"
"""The key of the metadata in which `learn` stores an `Accuracy`, as JSON. No export has it."""


@dataclass(frozen=True)
class LearnedFrom:
    """The pictures that a model has learned from.

    Attributes:
        digest: that of the files' names, sizes and times. Empty for a fleet.
        pictures: their number, by class.
        validation: the accuracy by which `learn` compares models, if it is known.
    """

    digest: str
    pictures: Mapping[str, int]
    validation: float | None

    def facts(self) -> dict[str, str]:
        return {KEY: json.dumps(asdict(self))}

    @classmethod
    def parse(cls, facts: Mapping[str, str]) -> Self | None:
        """None if the metadata lacks it, or is malformed."""
        try:
            stated = json.loads(facts[KEY])
            pictures = {name: int(count) for name, count in stated["pictures"].items()}
            validation = None if stated["validation"] is None else float(stated["validation"])
            return cls(str(stated["digest"]), pictures, validation)
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
            return None


def count_pictures(facts: Mapping[str, str]) -> int:
    learned = LearnedFrom.parse(facts)
    return sum(learned.pictures.values()) if learned else 0


def losses(file: object, facts: Mapping[str, str], classes: Sequence[str], pictures: int) -> Iterator[str]:
    """Say what a file with these facts knows that a model of these pictures would not."""
    known = _classes(facts)
    kept = same_names(known, tuple(classes))
    if lost := [name for name in known if name not in kept]:
        yield f"there are no pictures of {listed(lost)}, which {file} knows and the new model would not"
    elif 2 * pictures < (before := count_pictures(facts)):
        yield f"{file} has learned from {before:,} pictures, and the new classifier would know only {pictures:,}"


def supersedes(newer: Mapping[str, str], older: Mapping[str, str]) -> bool:
    """Whether a model has the classes of another, about as many pictures, and fine-tuning if that has it.

    Facts are empty for a file of another program. Neither an export nor a file for an accelerator stands in for a
    learned model.
    """
    if not newer or not older or newer.get("target") != older.get("target"):
        return False
    if LEARNED_ACCURACY in older and LEARNED_ACCURACY not in newer:
        return False
    if _has_own_layers(older) and not _has_own_layers(newer):
        return False
    return not any(losses("", older, _classes(newer), count_pictures(newer)))


def _classes(facts: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(filter(None, parse_class_names(facts) or ()))


def _has_own_layers(facts: Mapping[str, str]) -> bool:
    return "backbone" not in facts or is_fine_tuned(facts)
