"""Nothing learned is lost: compare the pictures of each class behind two models."""

from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Final

TOLERANCE: Final = 0.1
"""The share of a class's pictures that a model may lack. A large fleet always has some devices that are away."""

Pictures = Mapping[str, int]
"""The number of pictures by class name."""


@dataclass(frozen=True, slots=True)
class MissingData:
    """The pictures that the fleet has learned, and that a backbone has no feature sums for.

    Attributes:
        missing: their number, by device or leaf.
        classes: those of which too many are missing.
        holders: the devices and leaves that have the missing pictures of these classes.
        is_arriving: whether a device that is online is about to send some of them.
        is_held_back: whether they are missing because the labels of their holders are held back.
    """

    missing: Mapping[str, int] = field(default_factory=dict)
    classes: tuple[str, ...] = ()
    holders: tuple[str, ...] = ()
    is_arriving: bool = False
    is_held_back: bool = False

    @property
    def exceeds_tolerance(self) -> bool:
        return bool(self.classes)

    @property
    def allows_release(self) -> bool:
        return not (self.exceeds_tolerance or self.is_arriving)


def gap_of(missing: Mapping[str, Pictures], learned: Pictures, online: Collection[str] = ()) -> MissingData:
    """Judge what is `missing` from each device or leaf, given what the fleet has `learned`."""
    missing = {sender: pictures for sender, pictures in missing.items() if pictures}
    total = Counter[str]()
    for pictures in missing.values():
        total.update(pictures)
    short = {name for name, count in total.items() if count > TOLERANCE * learned.get(name, 0)}
    holders = (sender for sender, pictures in missing.items() if not short.isdisjoint(pictures))
    return MissingData(
        missing={sender: sum(pictures.values()) for sender, pictures in missing.items()},
        classes=tuple(sorted(short)),
        holders=tuple(sorted(holders)),
        is_arriving=any(sender in online for sender in missing),
    )


def dispensable(senders: Mapping[str, Pictures], learned: Pictures) -> set[str]:
    """Select senders, in their order, whose pictures together stay within the tolerance."""
    total = Counter[str]()
    found = set[str]()
    for sender, pictures in senders.items():
        if all(total[name] + count <= TOLERANCE * learned.get(name, 0) for name, count in pictures.items()):
            total.update(pictures)
            found.add(sender)
    return found


def covers(one: Pictures, other: Pictures) -> bool:
    """Whether a model has about as many pictures of each class as another. True if its pictures are unknown."""
    return not one or all(one.get(name, 0) >= (1 - TOLERANCE) * count for name, count in other.items())
