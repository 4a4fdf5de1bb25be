"""Class lists that grow as devices report new names, for networks with spare outputs.

A solved classifier can add a class at any time, at the next free output. A name's position is its label in the devices'
feature sums, so it never changes. If the operator declares two names to be one class, their sums are added
(`GrowingList.combined`). This needs no action from devices and can be undone.

A class that is removed keeps its position too. Once no device has a class, its names are replaced by placeholders and
set aside. If a device has one of them again, the class returns as the operator left it: renamed, merged or removed.
"""

import shlex
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Final, Self
from unicodedata import combining, normalize

from bitfleet.aggregator.models.classes.lists import ClassList, Proposal, own_names
from bitfleet.aggregator.storage.tables import Device
from bitfleet.common.spelling import spell
from bitfleet.protocol.classifier.class_names import (
    MAX_BYTES,
    class_list_error,
    is_ambiguous,
    is_number,
    is_unsorted,
    match,
    packed_bytes,
    qualified_name,
    question_of,
    quoted,
    same_names,
    simplified,
    split_question,
    vacant,
)
from bitfleet.protocol.classifier.feature_sums import FeatureSums, Int64
from bitfleet.protocol.wire.messages import ClassSource

COMMAND: Final = spell("classes")
NUMBERS: Final = f"classes have only numbers on {{}}: name them in order from 0, as in {COMMAND} zero one two"


@dataclass(frozen=True, slots=True)
class Doubt:
    """A class name from a device that was not added automatically.

    Attributes:
        near: the class that it may be another spelling of; empty if `why` has another reason.
    """

    name: str
    near: str = ""
    why: str = ""

    def __str__(self) -> str:
        if not self.near:
            return self.why
        name = shlex.quote(self.name)
        near = shlex.quote(self.near)
        return (
            f"is {quoted(self.name, beside=self.near)} the same as {quoted(self.near)}? If so: {COMMAND} --same {name}"
            f" {near}. If not: {COMMAND} --new {name}"
        )


@dataclass(frozen=True, slots=True)
class _AbsentName:
    """What a position held when the last pictures of its class were deleted."""

    position: int
    name: str
    title: str
    is_removed: bool


@dataclass(frozen=True, slots=True)
class GrowingList(ClassList):
    """All class names used by a job's devices, each at a fixed position.

    Attributes:
        outputs: the number of network outputs.
        same: for each name, the position of its class: its own, unless a person decided otherwise.
        titles: for each position, the display name of its class; empty for an alias, and for a removed class.
        removed: the positions whose pictures are not learned.
        absent: the names that placeholders stand for. Devices are not told of them.
        accepted: the names that look like a camera's folder, and that an operator has declared to be classes.
    """

    outputs: int = 0
    same: tuple[int, ...] = ()
    titles: tuple[str, ...] = ()
    removed: tuple[int, ...] = ()
    absent: tuple[_AbsentName, ...] = ()
    accepted: tuple[str, ...] = ()

    @classmethod
    def of(cls, names: Iterable[str], outputs: int, *, confirmed: bool = False) -> Self:
        names = tuple(names)
        return cls(names, confirmed, outputs, tuple(range(len(names))), names)

    @property
    def classes(self) -> dict[int, str]:
        return {at: title for at, title in enumerate(self.titles) if title}

    @property
    def lacks(self) -> str:
        """Say what is missing before there is anything to learn. Empty if nothing."""
        if len(self.classes) > 1:
            return ""
        if not self.classes:
            return "there are no pictures: add folders with pictures of at least two classes"
        only = quoted(next(iter(self.classes.values())))
        return (
            f"all pictures are of one class, {only}, and a model needs at least two: add a folder with"
            " pictures of something else"
        )

    @property
    def ignored(self) -> tuple[int, ...]:
        """The removed positions that devices may still have pictures of."""
        return tuple(at for at in self.removed if self.names[at] != vacant(at))

    @property
    def ambiguous(self) -> tuple[str, ...]:
        """The classes that may be a camera's folders, and that no operator has accepted or renamed."""
        unchanged = (title for at, title in self.classes.items() if title == self.names[at])
        return tuple(name for name in unchanged if is_ambiguous(name) and name not in self.accepted)

    def summed(self, own: tuple[str, ...] = ()) -> tuple[str, ...]:
        """Return `names` with a placeholder for each removed one, except for a device's `own`."""
        hidden = set(self.removed).difference(same_names(own, self.names).values()) if self.removed else ()
        return (
            tuple(vacant(at) if at in hidden else name for at, name in enumerate(self.names)) if hidden else self.names
        )

    # --- devices ---

    def has_place(self, device: Device) -> bool:
        return bool(match(own, self.summed()).index) if (own := own_names(device)) else not self.question(device)

    def question(self, device: Device) -> str:
        own = own_names(device)
        if not own:
            return ClassList.question(self, device)
        if self.asked(own) or self.has_place(device):
            return self.asked(own)
        is_known = match(own, self.names).index
        return "all its classes were removed" if is_known else "the root aggregator has yet to add its classes"

    def asked(self, own: tuple[str, ...]) -> str:
        """Return the question for the operator about a device's names, or an empty string."""
        doubts = self.doubts(own)
        more = f" ({len(doubts) - 1} more: {COMMAND})" if len(doubts) > 1 else ""
        return f"{doubts[0]}{more}" if doubts else ""

    def doubts(self, own: tuple[str, ...]) -> tuple[Doubt, ...]:
        return _new_and_doubtful(own, self.names, self.outputs)[1]

    def with_names(self, own: tuple[str, ...], *, adds_ambiguous: bool = False) -> Self:
        """Bring back a device's absent classes, and add those of its names that are clearly new classes.

        `adds_ambiguous` also adds names such as `100_EURO`, which is right for the first list and for the settings.
        """
        found = self._with_returned(own)
        new, _ = _new_and_doubtful(own, found.names, self.outputs, adds_ambiguous=adds_ambiguous)
        return found._with(*new)  # noqa: SLF001

    def with_absent(self, name: str) -> Self:
        """Bring back a class that no device has any more, if it had this name."""
        return self._with_returned((name,))

    def _with(self, *names: str) -> Self:
        """Add names. An absent class that had one of them can no longer return."""
        if not names:
            return self
        places = range(len(self.names), len(self.names) + len(names))
        displaced = self._absent_classes(names)
        return replace(
            self,
            names=(*self.names, *names),
            same=(*self.same, *places),
            titles=(*self.titles, *names),
            absent=tuple(entry for entry in self.absent if entry not in displaced),
        )

    def _with_returned(self, own: tuple[str, ...]) -> Self:
        returned = self._absent_classes(own)
        if not returned:
            return self
        names = list(self.names)
        titles = list(self.titles)
        for entry in returned:
            names[entry.position] = entry.name
            titles[entry.position] = entry.title
        if sum(map(packed_bytes, names)) > MAX_BYTES:
            return self
        learned = {entry.position for entry in returned if not entry.is_removed}
        return replace(
            self,
            names=tuple(names),
            titles=tuple(titles),
            removed=tuple(at for at in self.removed if at not in learned),
            absent=tuple(entry for entry in self.absent if entry not in returned),
        )

    def _absent_classes(self, names: tuple[str, ...]) -> list[_AbsentName]:
        """List all names of the absent classes that have one of these."""
        if not self.absent:
            return []
        hidden = {entry.position: entry.name for entry in self.absent}
        all_names = tuple(hidden.get(at, name) for at, name in enumerate(self.names))
        wanted = {self.same[at] for at in same_names(names, all_names).values()}
        return [entry for entry in self.absent if self.same[entry.position] in wanted]

    # --- pictures ---

    def class_of(self, label: int) -> int:
        """Return the position of the class that a label belongs to."""
        return self.same[label] if label < len(self.same) else label

    def combined(self, sums: FeatureSums) -> FeatureSums:
        """Relabel feature sums so that all aliases of a class share one label, and drop those of removed classes."""
        if all(self.class_of(label) == label and label not in self.removed for label in sums.labels):
            return sums
        labelled = dict[tuple[int, int], Int64]()
        pictures = Counter[tuple[int, int]]()
        for (label, fold), x_I in sums.labelled.items():
            if label not in self.removed:
                kind = self.class_of(label), fold
                labelled[kind] = labelled[kind] + x_I if kind in labelled else x_I
                pictures[kind] += sums.pictures[label, fold]
        return replace(sums, labelled=labelled, pictures=dict(pictures))

    def without_unused(self, gone: Collection[int], in_use: Iterable[str]) -> Self:
        """Set aside the names of removed classes and of those whose pictures are `gone`, unless `in_use`."""
        used = {self.same[at] for at in same_names(tuple(in_use), self.names).values()}
        erased = [at for at, to in enumerate(self.same) if to not in used and (to in gone or at in self.removed)]
        named = [at for at in erased if self.names[at] != vacant(at)]
        absent = (_AbsentName(at, self.names[at], self.titles[at], at in self.removed) for at in named)
        names = tuple(vacant(at) if at in erased else name for at, name in enumerate(self.names))
        return replace(self._without(erased), names=names, absent=(*self.absent, *absent))

    def _without(self, positions: Collection[int]) -> Self:
        titles = tuple("" if at in positions else title for at, title in enumerate(self.titles))
        return replace(self, titles=titles, removed=tuple(sorted({*self.removed, *positions})))

    # --- operator decisions ---

    def place(self, name: str) -> int | None:
        """Find the position of a display name or a device's class name."""
        return next((found[name] for known in (self.titles, self.names) if (found := same_names((name,), known))), None)

    def split(self, name: str) -> Self:
        """Make a name a separate class.

        Raises:
            ValueError: the name cannot be added.
        """
        at = same_names((name,), self.names).get(name)
        if at is None:
            return self._with(_required(name, self))
        if at in self.removed:
            titles = tuple(self.names[at] if each == at else title for each, title in enumerate(self.titles))
            same = tuple(each if at in {each, to} else to for each, to in enumerate(self.same))
            return replace(self, same=same, titles=titles, removed=tuple(each for each in self.removed if each != at))
        if self.same[at] == at:
            return self
        changed = list(self.titles)
        whole = self.same[at]
        changed[at] = self.names[at]
        if changed[whole] == changed[at]:  # the class was renamed to this
            changed[whole] = self.names[whole]
        return replace(self, same=_changed(self.same, at, at), titles=tuple(changed))

    def with_accepted(self, name: str) -> Self:
        """Record that a class is none of a camera's folders, if it looks like one."""
        at = self.place(name)
        if at is None or self.titles[at] not in self.ambiguous:
            return self
        return replace(self, accepted=(*self.accepted, self.titles[at]))

    def without(self, name: str) -> Self:
        """Remove a class with all its names. `split` brings a name back.

        Raises:
            ValueError: there is no such class.
        """
        whole = self.same[self._place_of_class(name)]
        return self._without([at for at, to in enumerate(self.same) if to == whole])

    def _place_of_class(self, name: str) -> int:
        if (at := self.place(name)) is None or at in self.removed:
            raise ValueError(f"there is no class {quoted(name)}")
        return at

    def joined(self, name: str, other: str) -> Self:
        """Make a name an alias of another class.

        Raises:
            ValueError: there is no such class, or no place for the name.
        """
        to = self._place_of_class(other)
        found = self.split(name) if self.place(name) in {None, *self.removed} else self
        at = found.place(name)
        to = found.same[to]
        if at is None or found.same[at] == to:
            return found
        moved = [each for each, whole in enumerate(found.same) if at in {each, whole}]
        same = tuple(to if each in moved else whole for each, whole in enumerate(found.same))
        titles = tuple("" if each in moved else title for each, title in enumerate(found.titles))
        return replace(found, same=same, titles=titles)

    def renamed(self, name: str, title: str) -> Self:
        """Rename a class. It keeps its question, and devices can still use all its earlier names.

        Raises:
            ValueError: there is no such class, or it cannot have this name.
        """
        at = self.same[self._place_of_class(name)]
        title = title if question_of(title) else qualified_name(split_question(self.titles[at])[0], title)
        other = self.place(title)
        if other is not None and self.same[other] != at:
            raise ValueError(
                f"{quoted(title)} is another class; if both are the same: {COMMAND} --same {shlex.quote(name)}"
                f" {shlex.quote(title)}"
            )
        found = self if title in self.names else self._with(_required(title, self)).joined(title, self.titles[at])
        return replace(found, titles=tuple(title if each == at else old for each, old in enumerate(found.titles)))

    def called(self, titles: Sequence[str]) -> Self:
        """Rename all classes, in order.

        Raises:
            ValueError: the number of names is wrong, or one cannot be used.
        """
        if len(titles) != len(self.classes):
            raise ValueError(f"{len(titles)} names for {len(self.classes)} classes: expected one for each, in order")
        found = self
        for old, new in zip(self.classes.values(), titles, strict=True):
            found = found.renamed(old, new) if new != old else found
        return replace(found, confirmed=True)


def _changed(values: tuple[int, ...], at: int, new: int) -> tuple[int, ...]:
    return *values[:at], new, *values[at + 1 :]


def _required(name: str, known: GrowingList) -> str:
    """Return the name, or raise ValueError if it cannot be added."""
    if wrong := _NameIndex(known.names, known.outputs).objection(name):
        raise ValueError(wrong)
    return name


# --- which names are new classes ---


def begun(proposals: tuple[Proposal, ...], outputs: int) -> GrowingList | str:
    """Create the first list, or say why there is none yet. Empty if no device has pictures.

    If two names are nearly equal, the one on more devices becomes a class, and the operator is asked about the other.
    """
    named = [each for each in proposals if each.names]
    count = Counter[str]()
    for each in named:
        count.update(dict.fromkeys(map(simplified, each.names), each.devices))
    pairs = [(name, each) for each in named for name in each.names]
    taken = _NameIndex((), outputs, adds_ambiguous=True)
    for name, each in sorted(
        pairs, key=lambda pair: (-count[simplified(pair[0])], -len(pair[1].names), pair[1].device)
    ):
        if simplified(name) not in taken.plain and taken.doubt(name, each.names) is None:
            taken.add(name)
    if len(taken.names) > 1:
        return GrowingList.of(sorted(taken.names, key=_in_order), outputs)
    if doubts := [doubt for each in named for doubt in _new_and_doubtful(each.names, tuple(taken.names), outputs)[1]]:
        return str(doubts[0])
    if not taken.names:
        return next((NUMBERS.format(each.device) for each in proposals if each.source == ClassSource.NUMBERS), "")
    return GrowingList.of(taken.names, outputs).lacks


def _in_order(name: str) -> tuple[bool, int, str]:
    """Sort key that puts numbers first, in numeric order."""
    return (False, int(name), name) if is_number(name) else (True, 0, name)


@lru_cache(maxsize=256)
def _new_and_doubtful(
    own: tuple[str, ...], names: tuple[str, ...], outputs: int, *, adds_ambiguous: bool = False
) -> tuple[tuple[str, ...], tuple[Doubt, ...]]:
    """Split a device's unknown names into clearly new classes and doubtful ones."""
    index = same_names(own, names)
    if len(index) == len(own):
        return (), ()
    taken = _NameIndex(names, outputs, adds_ambiguous=adds_ambiguous)
    doubts = list[Doubt]()
    for name in own:
        if name in index:
            continue
        if (doubt := taken.doubt(name, own)) is None:
            taken.add(name)
        else:
            doubts.append(doubt)
    return tuple(taken.names[len(names) :]), tuple(doubts)


class _NameIndex:
    """The names in a list so far, indexed by spelling."""

    def __init__(self, names: Iterable[str], outputs: int, *, adds_ambiguous: bool = False) -> None:
        self.names = list[str]()
        self.plain = dict[str, str]()
        self._outputs = outputs
        self._adds_ambiguous = adds_ambiguous
        self._bytes = 0
        self._written = defaultdict[str, list[str]](list)
        for name in names:
            self.add(name)

    def add(self, name: str) -> None:
        self.names.append(name)
        self.plain.setdefault(simplified(name), name)
        self._bytes += packed_bytes(name)
        for spelling in _spellings(name):
            self._written[spelling].append(name)

    def doubt(self, name: str, own: Collection[str]) -> Doubt | None:
        """Say why a name may not be a new class. Similar names on the same device count as distinct."""
        if wrong := self.objection(name):
            return Doubt(name, why=wrong)
        if near := self.plain.get(simplified(name)):
            return Doubt(name, near)
        if is_unsorted(name) or (is_ambiguous(name) and not self._adds_ambiguous):
            if_class = f"If it is a class: {COMMAND} --new {shlex.quote(name)}"
            return Doubt(name, why=f"{quoted(name)} is taken as unlabelled. {if_class}. If not, name it 'unlabelled'")
        here = set(map(simplified, own))
        for spelling in _sought(name):
            for near in self._written.get(spelling, ()):
                if simplified(near) not in here:
                    return Doubt(name, near)
        return None

    def objection(self, name: str) -> str:
        """Say why a name cannot be added. Empty if it can."""
        if wrong := class_list_error((name,), 1):
            return f"a class cannot be called {wrong}"
        if len(self.names) >= self._outputs:
            return (
                f"{quoted(name)} is not learned: the network has {self._outputs:,} outputs, and all are in use."
                " Start a fleet with more (classes= in its architecture), or remove this picture folder"
            )
        if self._bytes + packed_bytes(name) > MAX_BYTES:
            return f"{quoted(name)} is not learned: all names together take more than {MAX_BYTES:,} bytes"
        return ""


# --- typos and plurals ---

SHORTEST: Final = 4
"""The minimum word length for matching with an extra letter: `cats` matches `cat`, but `cat` does not match `at`."""
LONG: Final = 7
"""The minimum word length for matching with a wrong letter: `horse` does not match `house`."""
LONGEST: Final = 40
"""Longer names are not searched for typos, because time and memory grow with the square of the length."""


def _spellings(name: str) -> Iterator[str]:
    """Yield the index keys for a name: as written, with one letter missing, and with one letter wrong."""
    whole, shorter, wrong = _forms(name)
    yield f"={whole}"
    yield from (f"-{each}" for each in shorter)
    yield from (f"~{each}" for each in wrong)


def _sought(name: str) -> Iterator[str]:
    """Yield the index keys under which similar names are stored."""
    whole, shorter, wrong = _forms(name)
    yield f"={whole}"
    yield f"-{whole}"
    yield from (f"={each}" for each in shorter)
    yield from (f"~{each}" for each in wrong)


@lru_cache(maxsize=1 << 12)
def _forms(name: str) -> tuple[str, frozenset[str], frozenset[str]]:
    """Normalize a name, and list its variants with one letter removed: from any word, and from long words only."""
    plain = "".join(one for one in normalize("NFKD", simplified(name)) if not combining(one))
    words = plain.split()
    whole = "".join(words)
    shorter = set[str]()
    wrong = set[str]()
    for place, word in enumerate(words if len(whole) <= LONGEST else ()):
        if len(word) < SHORTEST:
            continue
        before = "".join(words[:place])
        after = "".join(words[place + 1 :])
        less = {before + word[:at] + word[at + 1 :] + after for at, one in enumerate(word) if one.isalpha()}
        shorter |= less
        if len(word) > SHORTEST and word.endswith("es"):
            shorter.add(before + word[:-2] + after)
        if len(word) >= LONG:
            wrong |= less
    return whole, frozenset(shorter), frozenset(wrong)
