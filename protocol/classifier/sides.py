"""Decide whose labels are held back, when those of some devices conflict with the others'.

The devices that were learned from so far are the first witnesses, and a change is compared with them. If that holds
back the larger side, such as the devices whose folders have been corrected one by one, the sides change places. Of two
equal sides the newer one waits. If neither is newer, all are learned from, and the conflict is only reported.
"""

from collections.abc import Callable, Collection, Hashable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from typing import Final, Generic, TypeVar

from bitfleet.protocol.classifier.conflicts import Cause, Conflict, Examiner
from bitfleet.protocol.classifier.feature_sums import FeatureSums

Part = TypeVar("Part", bound=Hashable)
PAIR: Final = 2
"""Each of two devices contradicts the other, so the size of their conflict says nothing about who is wrong."""


class Standing(IntEnum):
    """What a device's labels were until now. Of two equal sides, the higher one is held back."""

    LEARNED = 0
    CHANGED = 1
    HELD_BACK = 2


@dataclass(frozen=True)
class Verdicts(Generic[Part]):
    """The conflicts that were found, and all parts that are held back. The others are learned in spite of theirs."""

    conflicts: Mapping[Part, Conflict]
    held_back: Sequence[Part]

    @property
    def refuted(self) -> list[Part]:
        """The parts that are held back because of the test pictures, which need no majority."""
        causes = {part: conflict.cause for part, conflict in self.conflicts.items()}
        return [part for part in self.held_back if causes.get(part) is Cause.TEST_PICTURES]


@dataclass(frozen=True)
class Sides(Generic[Part]):
    """The feature sums of a fleet, of which only a few need to be in memory at a time.

    Attributes:
        standings: has every part.
        load: returns the sums of one part, and `add_up` the total of at least one.
        accepted: the classes of a part whose conflicts the owner has accepted.
    """

    standings: Mapping[Part, Standing]
    load: Callable[[Part], FeatureSums]
    add_up: Callable[[Sequence[Part]], FeatureSums]
    examiner: Examiner
    accepted: Mapping[Part, Collection[int]] = field(default_factory=dict)

    def decide(self, suspects: Collection[Part]) -> Verdicts[Part]:
        """Judge the `suspects`. The other parts keep their standing, unless the sides change places."""
        learned = [part for part, standing in self.standings.items() if standing is not Standing.HELD_BACK]
        first = self._sort_out(learned, suspects)
        if self._is_justified(first):
            return first
        opposite = self._sort_out(first.held_back, self.standings)
        if opposite.held_back and self._is_justified(opposite):
            return opposite
        return Verdicts({**opposite.conflicts, **first.conflicts}, first.refuted)

    def admits(self, substitute: Part, held_back: Part, learned: FeatureSums) -> bool:
        """Whether earlier sums of a part that is held back may be added to those that are learned."""
        found = self.examiner.conflicts(self.load(substitute), learned, is_included=False)
        return not _is_clear(self._gravest(held_back, found))

    def _sort_out(self, witnesses: Sequence[Part], suspects: Collection[Part]) -> Verdicts[Part]:
        """Remove the witnesses that conflict with the rest, and then admit the other suspects that do not."""
        found = self._among(witnesses, suspects)
        inside = [part for part in witnesses if not _is_clear(found.get(part))]
        is_settled = len(witnesses) - len(inside) <= 1  # or else a later one may have discredited an earlier one
        outsiders = self.standings.keys() - (witnesses if is_settled else inside)
        for part in (each for each in self.standings if each in outsiders and each in suspects):
            found.pop(part, None)
            conflict = self._conflict(part, self.add_up(inside), is_included=False) if inside else None
            if conflict:
                found[part] = conflict
            if not _is_clear(conflict):
                inside.append(part)
        admitted = set(inside)
        return Verdicts(found, [part for part in self.standings if part not in admitted])

    def _among(self, parts: Sequence[Part], suspects: Collection[Part]) -> dict[Part, Conflict]:
        """Remove the worst part first: beside it, correct labels may seem to conflict with the rest too."""
        if len(parts) <= 1:
            return {}
        total = self.add_up(parts)
        judged = {part: self._conflict(part, total, is_included=True) for part in parts if part in suspects}
        first = {part: conflict for part, conflict in judged.items() if conflict}

        def gravity(part: Part) -> tuple[bool, bool, int, float]:
            conflict = first[part]
            standing = self.standings[part] if len(parts) == PAIR else 0
            return conflict.cause is Cause.TEST_PICTURES, conflict.is_clear, standing, conflict.harm

        found = dict[Part, Conflict]()
        rest = list(parts)
        for part in sorted(first, key=gravity, reverse=True):
            conflict = first[part] if len(rest) == len(parts) else self._conflict(part, total, is_included=True)
            if conflict:
                found[part] = conflict
            if _is_clear(conflict):
                rest.remove(part)
                total = self.add_up(rest)
        return found

    def _conflict(self, part: Part, total: FeatureSums, *, is_included: bool) -> Conflict | None:
        return self._gravest(part, self.examiner.conflicts(self.load(part), total, is_included=is_included))

    def _gravest(self, part: Part, found: Sequence[Conflict]) -> Conflict | None:
        """A conflict that the owner has accepted comes last, and holds nothing back."""
        accepted = set(self.accepted.get(part, ()))
        for conflict in found:
            if not accepted.issuperset(conflict.labels):
                return conflict
        return replace(found[0], is_clear=False) if found else None

    def _is_justified(self, verdicts: Verdicts[Part]) -> bool:
        """Whether the smaller or the newer side is held back."""
        inside = self.standings.keys() - verdicts.held_back
        disputed = set(verdicts.held_back).difference(verdicts.refuted)
        if not inside or len(disputed) != len(inside):
            return len(disputed) < len(inside)
        return min(self.standings[part] for part in disputed) > min(self.standings[part] for part in inside)


def _is_clear(conflict: Conflict | None) -> bool:
    return conflict is not None and conflict.is_clear
