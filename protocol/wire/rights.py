"""The topics that a device may use. Every broker's access list is generated from this table.

The aggregator has full access below its fleet's root. Anything not listed here is denied to all other clients.
"""

from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Act(StrEnum):
    """What a device does with a topic."""

    PUBLISH = "publish"
    SUBSCRIBE = "subscribe"


@dataclass(frozen=True, slots=True)
class Right:
    """One entry of the access list.

    Attributes:
        act: what is allowed.
        levels: the topic levels below the fleet's root; `ID` stands for the device's own name, `ANY` for one level.
    """

    act: Act
    levels: tuple[str, ...]

    def filter(self, root: str, own: str, any_level: str = "+") -> str:
        """Build the topic filter. `own` is the device's name, or the broker's placeholder for it."""
        words = {ID: own, ANY: any_level}
        return "/".join((root, *(words.get(level, level) for level in self.levels)))


ID: Final = "<id>"
ANY: Final = "+"

DEVICE_RIGHTS: Final = (
    Right(Act.SUBSCRIBE, ("srv", "state")),
    Right(Act.SUBSCRIBE, ("srv", "round")),
    Right(Act.SUBSCRIBE, ("srv", "round", ANY)),
    Right(Act.PUBLISH, ("d", ID, "state")),
    Right(Act.PUBLISH, ("d", ID, "birth")),
    Right(Act.PUBLISH, ("d", ID, "tele")),
    Right(Act.PUBLISH, ("d", ID, "rsp", ANY)),
    Right(Act.SUBSCRIBE, ("d", ID, "offer")),
    Right(Act.SUBSCRIBE, ("d", ID, "rx", ANY)),
    Right(Act.PUBLISH, ("up", ANY, ID, ANY, "m")),
    Right(Act.PUBLISH, ("up", ANY, ID, ANY, "c", ANY)),
    Right(Act.SUBSCRIBE, ("model", ANY, ANY, ANY)),
)
