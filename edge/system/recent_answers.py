"""How many of a model's recent pictures were called `unknown`."""

from dataclasses import dataclass
from typing import Final, Self

from bitfleet.protocol.costs.budget import DAY_S

HALF_LIFE_S: Final = 1800.0
LEAST_KEPT: Final = 200.0
"""The past fades no further than this many pictures, so that a device with few pictures has enough of them too."""
DIGEST_CHARACTERS: Final = 12
"""The account has to fit into one page."""


@dataclass(frozen=True, slots=True)
class RecentAnswers:
    """`model` is the beginning of the file's SHA-256 in hex, and `at_s` the account's time of the last pictures."""

    model: str = ""
    pictures: float = 0.0
    unknown: float = 0.0
    at_s: float = 0.0

    def of(self, digest: str, now_s: float) -> Self:
        """Return these counts if they are of this model and of the last day, and otherwise none."""
        model = digest[:DIGEST_CHARACTERS]
        return self if model == self.model and now_s - self.at_s < DAY_S else type(self)(model, at_s=now_s)

    def plus(self, digest: str, pictures: int, unknown: int, now_s: float) -> Self:
        past = self.of(digest, now_s)
        kept = 0.5 ** ((now_s - past.at_s) / HALF_LIFE_S)
        kept = max(kept, LEAST_KEPT / max(LEAST_KEPT, past.pictures))
        return type(self)(past.model, kept * past.pictures + pictures, kept * past.unknown + unknown, now_s)
