"""A version is current exactly if what it was made from is unchanged. This is the only place that decides so."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from itertools import zip_longest
from typing import Final

from bitfleet.aggregator.planner.waits import some_of


@dataclass(frozen=True, slots=True)
class Inputs:
    """What a classifier was solved from. Parts of it may be unknown, as on a leaf.

    Attributes:
        sums: the fingerprint of the feature sums, and of the classes that were merged, removed or renamed.
        names: those of its classes, by label.
        flips: the flipped copies in its sums, with a byte for each label.
    """

    backbone: str
    sums: str | None
    names: Mapping[int, str] | None = None
    flips: bytes = b""


@dataclass(frozen=True, slots=True)
class Present:
    """What a rung's classifier would be solved from now.

    Attributes:
        backbone: empty if its fine-tuning was withdrawn.
        allowed_flips: None if the job's settings are not known.
        outdated_senders: the devices and leaves whose pictures differ from their stored sums.
        awaits_flips, awaits_scores: whether devices that are online have yet to send flipped copies, or to measure it.
    """

    backbone: str
    sums: str
    names: Mapping[int, str]
    allowed_flips: bytes | None = None
    outdated_senders: Sequence[str] = ()
    awaits_flips: bool = False
    awaits_scores: bool = False


class Change(Enum):
    """How the present differs from a version's inputs."""

    PICTURES = auto()
    SUMS = auto()
    NAMES = auto()
    FLIPS = auto()
    BACKBONE = auto()
    UNKNOWN = auto()


@dataclass(frozen=True, slots=True)
class Freshness:
    """The result of `assess`."""

    changes: frozenset[Change]
    present: Present

    @property
    def is_current(self) -> bool:
        return not self.changes

    @property
    def is_stale(self) -> bool:
        """Whether it is known not to be current."""
        return bool(self.changes - {Change.UNKNOWN})

    @property
    def needs_solving(self) -> bool:
        """Whether the stored sums would give another classifier."""
        return not self.changes.isdisjoint({Change.SUMS, Change.NAMES})

    @property
    def is_finished(self) -> bool:
        """Whether the fleet has no work left for it, apart from fine-tuning."""
        return not (self.is_stale or self.present.awaits_flips or self.present.awaits_scores)

    def describe(self, rung: str, *, names_devices: bool = True) -> list[str]:
        """Return a clause for each reason why it is not current."""
        senders = some_of(self.present.outdated_senders) if names_devices else "some devices"
        return [_CLAUSES[change].format(rung=rung, senders=senders) for change in Change if change in self.changes]


_CLAUSES: Final[Mapping[Change, str]] = {
    Change.PICTURES: "{rung} has not learned the latest changes to the pictures of {senders}",
    Change.SUMS: "{rung} has not been fitted to the latest pictures or classes",
    Change.NAMES: "{rung} has class names that have changed since",
    Change.FLIPS: "{rung} has learned from flipped copies that are no longer allowed",
    Change.BACKBONE: "{rung} was fine-tuned before a reset, or with a device that is forgotten",
    Change.UNKNOWN: "{rung} is of unknown age: what it was made from was not recorded",
}


def assess(recorded: Inputs, present: Present) -> Freshness:
    differs = {
        Change.PICTURES: bool(present.outdated_senders),
        Change.SUMS: recorded.sums not in {None, present.sums},
        Change.NAMES: any(present.names.get(label) != name for label, name in (recorded.names or {}).items()),
        Change.FLIPS: present.allowed_flips is not None and has_other_flips(recorded.flips, present.allowed_flips),
        Change.BACKBONE: recorded.backbone != present.backbone,
        Change.UNKNOWN: recorded.names is None,
    }
    return Freshness(frozenset(change for change in Change if differs[change]), present)


def has_other_flips(flips: bytes, allowed: bytes) -> bool:
    return any(used & ~limit for used, limit in zip_longest(flips, allowed, fillvalue=0))
