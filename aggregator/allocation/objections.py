"""Why a device may not run a rung. Programs use the codes; only people read the sentences."""

from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum
from typing import Final


class Blocked(StrEnum):
    """The kinds of objection. The API has the values: only add."""

    UNMEASURED = "unmeasured"
    UNTRAINED = "untrained"
    BEHIND = "behind"
    WITHDRAWN = "withdrawn"
    INACCURATE = "inaccurate"
    SAVES_NOTHING = "saves-nothing"


_SENTENCES: Final[Mapping[Blocked, str]] = {
    Blocked.UNMEASURED: "devices have not measured its accuracy yet",
    Blocked.UNTRAINED: "it is no better than guessing until it is fine-tuned{detail}",
    Blocked.BEHIND: "it has yet to learn the newest labels",
    Blocked.WITHDRAWN: "its fine-tuned layers were withdrawn, and are being replaced",
    Blocked.INACCURATE: "it is no better than guessing on these pictures",
    Blocked.SAVES_NOTHING: "it would take this device as long as a rung with more bits",
}


@dataclass(frozen=True, slots=True)
class Objection:
    """A code, and the figures that its sentence needs."""

    code: Blocked
    detail: str = ""

    def __str__(self) -> str:
        return _SENTENCES[self.code].format(detail=self.detail)


UNMEASURED: Final = Objection(Blocked.UNMEASURED)
UNTRAINED: Final = Objection(Blocked.UNTRAINED)
NEVER_TRAINED: Final = Objection(Blocked.UNTRAINED, ", and fine-tuning is turned off")
GUESSING: Final = Objection(Blocked.INACCURATE)
BEHIND: Final = Objection(Blocked.BEHIND)
WITHDRAWN: Final = Objection(Blocked.WITHDRAWN)
SAVES_NOTHING: Final = Objection(Blocked.SAVES_NOTHING)
