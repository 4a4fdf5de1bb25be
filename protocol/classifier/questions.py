"""Questions, which are sets of classes that exclude each other (BF-170).

A class named `gate = open` is an answer to the question `gate`. All other classes answer the unnamed question. The
fleet solves one column for each class anyway, so a question's classifier is a selection of columns.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from bitfleet.protocol.classifier.class_names import simplified

SEPARATOR: Final = " = "
"""Every file system allows it in a folder's name."""
SAME: Final = "same_classes"
"""The key in a model file's metadata that says which outputs were merged into others, or removed."""
REMOVED: Final = -1


def qualified(question: str, answer: str) -> str:
    return f"{question}{SEPARATOR}{answer}" if question and answer else answer


def split(name: str) -> tuple[str, str]:
    """Return the question and the answer in a class name."""
    question, _, answer = name.partition(SEPARATOR)
    return (question, answer) if question and answer else ("", name)


def question_of(name: str) -> str:
    """Return a class's question, in a form that is the same for all its spellings."""
    return simplified(split(name)[0])


def labels_by_question(names: Sequence[str]) -> list[list[int]]:
    """Group the positions in a class list."""
    found: dict[str, list[int]] = {}
    for label, name in enumerate(names):
        found.setdefault(question_of(name), []).append(label)
    return list(found.values())


def encode_same(same: Mapping[int, int]) -> dict[str, str]:
    """Return the metadata that maps positions to those of their classes, or to `REMOVED`."""
    return {SAME: " ".join(f"{at}:{to}" for at, to in sorted(same.items()))} if same else {}


def decode_same(facts: Mapping[str, str]) -> dict[int, int]:
    """Undo `encode_same`. Empty if the metadata is unusable."""
    try:
        return {int(at): int(to) for at, to in (pair.split(":") for pair in facts.get(SAME, "").split())}
    except ValueError:
        return {}
