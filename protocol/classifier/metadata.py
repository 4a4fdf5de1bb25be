"""Read the metadata of a model file. Its entries are called facts once they have lost their prefix."""

import json
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Final, Self

from bitfleet.protocol.classifier.class_names import listed, same_names
from bitfleet.protocol.operators import onnx_file

PREFIX: Final = "bitfleet."


def without_prefix(metadata: Mapping[str, str]) -> dict[str, str]:
    """Leave out the entries of other programs."""
    return {key.removeprefix(PREFIX): value for key, value in metadata.items() if key.startswith(PREFIX)}


def facts_in(model: bytes) -> dict[str, str]:
    return without_prefix(onnx_file.metadata(model))


def parse_class_names(facts: Mapping[str, str]) -> tuple[str, ...] | None:
    """Return the outputs' names, if there are any. None if they are malformed."""
    try:
        names = json.loads(facts.get("class_names", "[]"))
    except (ValueError, RecursionError):
        return None
    return tuple(names) if isinstance(names, list) and all(isinstance(name, str) for name in names) else None


def parse_step_and_zero(facts: Mapping[str, str]) -> tuple[float, float]:
    """A real feature is step · (stored − zero). Raises ValueError."""
    step, zero = map(float, facts.get("features", "").split(" "))
    return step, zero


# --- Whether the layers of a pretrained backbone were fine-tuned ---

START_FINE_TUNED: Final = "start_fine_tuned"
"""In a file's metadata: its fleet began with layers that were already trained, on pictures that it does not know."""


def is_fine_tuned(facts: Mapping[str, str]) -> bool:
    return "trained" in facts or START_FINE_TUNED in facts


def describe_layers(facts: Mapping[str, str]) -> str:
    if "trained" in facts:
        return "fine-tuned"
    if START_FINE_TUNED in facts:
        return "from a fine-tuned start model, and not fine-tuned since"
    return "pretrained, not fine-tuned; only the classifier was fitted"


# --- The pictures behind a file ---
# Nothing here tells what a picture shows.

LEARNED_FROM: Final = "learned_from"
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
        return {LEARNED_FROM: json.dumps(asdict(self))}

    @classmethod
    def parse(cls, facts: Mapping[str, str]) -> Self | None:
        """None if the metadata lacks it, or is malformed."""
        try:
            stated = json.loads(facts[LEARNED_FROM])
            pictures = {name: int(count) for name, count in stated["pictures"].items()}
            validation = None if stated["validation"] is None else float(stated["validation"])
            return cls(str(stated["digest"]), pictures, validation)
        except (ValueError, LookupError, TypeError, AttributeError, ArithmeticError, RecursionError):
            return None


def count_pictures(facts: Mapping[str, str]) -> int:
    learned = LearnedFrom.parse(facts)
    return sum(learned.pictures.values()) if learned else 0


def describe_losses(file: object, facts: Mapping[str, str], classes: Sequence[str], pictures: int) -> Iterator[str]:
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
    return not any(describe_losses("", older, _classes(newer), count_pictures(newer)))


def _classes(facts: Mapping[str, str]) -> tuple[str, ...]:
    return tuple(filter(None, parse_class_names(facts) or ()))


def _has_own_layers(facts: Mapping[str, str]) -> bool:
    return "backbone" not in facts or is_fine_tuned(facts)
