"""What the fleet objects to in the labels of a device or a leaf aggregator, and what the owner has accepted."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from bitfleet.protocol.classifier.conflicts import Cause


@dataclass(frozen=True, slots=True)
class Objection:
    """A conflict of one sender's labels. Unless it `is_held_back`, they are learned nevertheless.

    Attributes:
        sender: a device, or `reasons.LEAF` and the name of a leaf aggregator.
        opponent: the only other sender, in a fleet of two.
    """

    sender: str
    cause: Cause
    labels: tuple[int, ...]
    is_held_back: bool
    since: float
    opponent: str = ""


@dataclass(frozen=True, slots=True)
class Acceptances:
    """The classes of each sender that are learned in spite of a conflict. `count` grows with each acceptance."""

    count: int = 0
    labels: Mapping[str, tuple[int, ...]] = field(default_factory=dict)

    def covers(self, objection: Objection) -> bool:
        """Accepting one of two devices that disagree also ends the warning about the other."""
        senders = [objection.sender] if objection.is_held_back else [objection.sender, objection.opponent]
        return any(set(objection.labels) <= set(self.labels.get(sender, ())) for sender in senders)
