"""What classes are called now: the fleet's operator and the owner can each rename, merge and remove them."""

import json
from collections.abc import Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock

from bitfleet.common.files.writing import write_atomic
from bitfleet.protocol.classifier.class_names import REMOVED, qualified_name, question_of, simplified, split_question


@dataclass(frozen=True)
class Names:
    """The classes of one question, without the question in their names.

    Attributes:
        outputs: the class of each of the model's outputs; empty if that has none, or answers another question.
        current: the present name for other names, as written and simplified; empty for a removed class.
        first: the name that a class had first in the fleet, which stays the same when the fleet renames it.
    """

    outputs: tuple[str, ...] = ()
    current: Mapping[str, str] = field(default_factory=dict)
    first: Mapping[str, str] = field(default_factory=dict)

    def title(self, name: str) -> str:
        return self.current.get(name, self.current.get(simplified(name), name))

    def original(self, title: str) -> str:
        return self.first.get(title, title)


@dataclass(frozen=True)
class FleetClasses:
    """The fleet's class list.

    Attributes:
        known: every name that the fleet has had for a class, in the order of the model's outputs.
        titles: the current name of each output.
        same: as in `protocol.classifier.class_names`.
    """

    known: tuple[str, ...] = ()
    titles: tuple[str, ...] = ()
    same: Mapping[int, int] = field(default_factory=dict)

    @property
    def questions(self) -> list[str]:
        return sorted({split_question(title)[0] for title in self.titles} - {""})

    def names_for(self, question: str, corrections: Mapping[str, str]) -> Names:
        """An output answers a question if any of its names does. `corrections` is that of `Corrections`."""
        listed = [*enumerate(self.titles), *enumerate(self.known)]
        own = [(self.same.get(at, at), name) for at, name in listed if name and question_of(name) == question]
        answers = {at: split_question(title)[1] for at, title in enumerate(self.titles) if title}
        fixed = {
            at: corrections.get(qualified_name(question, answers[at]), answers[at]) for at, _ in own if at in answers
        }
        current = {
            split_question(name)[1]: fixed.get(at, "") for at, name in reversed(own) if at in fixed or at == REMOVED
        }
        first = {answers[at]: split_question(name)[1] for at, name in enumerate(self.known) if at in fixed}
        outputs = tuple(fixed.get(at, "") for at in range(len(self.titles)))
        return Names(outputs, {simplified(name): title for name, title in current.items()} | current, first)


class Corrections:
    """The owner's changes to classes that the fleet has too, since its model may keep them for long, or for good.

    Attributes:
        changed: the new name, or an empty one, for each class. Keys have the simplified question in them.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        self._lock = Lock()
        self.changed: Mapping[str, str] = {}
        with suppress(OSError, ValueError, AttributeError):
            self.changed = {name: str(new) for name, new in json.loads(file.read_bytes()).items()}

    def add(self, question: str, old: str, new: str) -> None:
        """Raises OSError."""
        with self._lock:
            earlier = [name for name, now in self.changed.items() if (question_of(name), now) == (question, old)]
            self._store({**self.changed, **dict.fromkeys([*earlier, qualified_name(question, old)], new)})

    def tidy(self, fleet: FleetClasses, labels: Collection[str]) -> None:
        """Forget the classes that the fleet no longer has, and those that pictures are labelled with again."""
        with self._lock, suppress(OSError):
            needed = {split_question(title)[1] for title in fleet.titles}
            used = {qualified_name(question_of(label), split_question(label)[1]) for label in labels}
            changed = self.changed.items()
            self._store({name: new for name, new in changed if split_question(name)[1] in needed and name not in used})

    def _store(self, changed: Mapping[str, str]) -> None:
        if changed != self.changed:
            write_atomic(self._file, json.dumps(changed).encode())
            self.changed = changed
